//! Disclosure rules: when a site refuses to answer, and what a report hides.
//!
//! These rules prevent accidents. Only differential privacy protects against a coordinator that chooses its
//! questions to single out a row.

mod asked_sets;
mod audit;
mod cell_differences;
mod cells;
mod count_table;
pub mod earlier_runs;
mod figure;
mod hidden;
pub mod levels;
mod limits;
mod pooled;
mod row_set;
mod selection;
mod summed_cells;

pub use audit::Audit;
pub use count_table::CountTable;
pub use figure::{Figure, Violation};
pub(crate) use figure::{Series, Spread};
pub use hidden::HiddenCells;
pub use limits::{Comparison, CountScope, ROWS_PER_PARAMETER, SiteLimits};
pub use pooled::SizeLayout;
pub use row_set::CohortHistory;
pub use selection::{AnalysedPart, RowSelection};

use crate::{
    AnalysisError, AnalysisKind, AnalysisSettings,
    count::Count,
    report::{Bin, Cell},
    study::{Method, Study, StudyError},
};

/// The part of a site's policy that applies to an analysis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiteRules {
    /// The smallest number of rows that a count may describe.
    pub min_count: u64,
    /// Whether the site's own answer may contain smaller counts, because the run uses secure aggregation or
    /// the owner trusts the coordinator.
    pub allows_small_counts: bool,
}

impl SiteRules {
    /// Decides whether a figure may leave a site whose other limits are the defaults.
    pub fn check(&self, figure: &Figure) -> Result<(), Violation> {
        SiteLimits::new(*self).check(figure)
    }

    pub(crate) fn check_all(&self, figures: &[Figure], has_people: bool) -> Result<(), AnalysisError> {
        SiteLimits::new(*self).check_all(figures, has_people)
    }

    /// Applies the rules that do not depend on the site's rows, so the error is safe to send. They are not
    /// needed under record-level privacy.
    pub fn check_settings(&self, settings: &AnalysisSettings) -> Result<(), AnalysisError> {
        self.check_method(settings)
    }

    /// Applies [`Self::check_settings`] to every analysis of a run.
    pub fn check_study(&self, study: &Study) -> Result<(), StudyError> {
        study.analyses().iter().try_for_each(|analysis| {
            self.check_method(&*analysis.method).map_err(|error| StudyError::new(analysis.name(), error))
        })
    }

    fn check_method(self, settings: &dyn Method) -> Result<(), AnalysisError> {
        if settings.min_count() < self.min_count {
            let (run, site) = (settings.min_count(), self.min_count);
            let problem = format!("is {run}, but this site requires at least {site}: raise it");
            return Err(AnalysisError::setting("min_count", problem));
        }
        if settings.needs_secure_aggregation() && !self.allows_small_counts {
            let alternative = match settings.kind() {
                _ if settings.has_quantile_groups() => {
                    ", or replace `quantile_groups` by `cut` in data.derive"
                }
                AnalysisKind::Describe => ", or set `quantiles = []` and `bins = 0`",
                _ => "",
            };
            let problem = format!(
                "a site's answers to `{}` can describe single rows: add [secure] to the run file{alternative}",
                settings.kind()
            );
            return Err(AnalysisError::setting("kind", problem));
        }
        Ok(())
    }

    /// Refuses if the site has too few usable rows.
    pub fn check_rows(&self, rows: u64) -> Result<(), AnalysisError> {
        self.check_all(&[Figure::total("usable rows", rows)], false)
    }

    /// Refuses if the coordinator would see a small count. `describe` completes "this site has few ...".
    pub fn check_count(&self, count: u64, describe: impl FnOnce() -> String) -> Result<(), AnalysisError> {
        self.check_all(&[Figure::part(describe(), count)], false)
    }
}

/// Returns whether a count describes at least one row but fewer than `min_count`.
pub fn is_small(count: u64, min_count: u64) -> bool {
    (1..min_count).contains(&count)
}

/// Hides the small counts of a table, and further counts from which a total would reveal them.
///
/// `counts` has one list of cells for each group, and the size of each group is public. The result has one
/// more list, with the totals over all groups. With `has_repeats`, a person may be in several cells.
pub(crate) fn hide_small_cells(counts: &[Vec<Count>], min_count: u64, has_repeats: bool) -> Vec<Vec<Cell>> {
    let (groups, cells) = (counts.len(), counts.first().map_or(0, Vec::len));
    let totals = (0..cells).map(|cell| Count::union(counts.iter().map(|group| group[cell]), has_repeats));
    let values: Vec<Count> = counts.iter().flatten().copied().chain(totals).collect();
    let mut hidden: Vec<bool> = values.iter().map(|count| count.is_small(min_count)).collect();

    // Each line is an equation that a reader knows: its parts, and its total unless that is a public size.
    let down = (0..=groups).map(|group| ((group * cells..(group + 1) * cells).collect(), None));
    let across = (0..cells)
        .map(|cell| ((0..groups).map(|group| group * cells + cell).collect(), Some(groups * cells + cell)));
    let lines: Vec<(Vec<usize>, Option<usize>)> = down.chain(across).collect();
    let mut changed = true;
    while std::mem::take(&mut changed) {
        for (parts, total) in &lines {
            let unknown: Vec<Count> = parts.iter().filter(|&&at| hidden[at]).map(|&at| values[at]).collect();
            let is_exposed = if total.is_some_and(|at| hidden[at]) {
                unknown.is_empty()
            } else {
                unknown.len() == 1 || Count::union(unknown, has_repeats).is_small(min_count)
            };
            let visible = parts.iter().copied().filter(|&at| !hidden[at] && values[at].rows() > 0);
            let next = visible
                .min_by_key(|&at| values[at].rows())
                .or(*total)
                .filter(|&at| is_exposed && !hidden[at]);
            if let Some(at) = next {
                (hidden[at], changed) = (true, true);
            }
        }
    }
    let cell = |at: usize| if hidden[at] { Cell::Hidden } else { Cell::Count(values[at].rows()) };
    (0..=groups).map(|group| (group * cells..(group + 1) * cells).map(cell).collect()).collect()
}

/// Builds the bins between inner `edges`, and merges each bin with a small count into its neighbours.
pub(crate) fn merge_small_bins(edges: &[f64], counts: &[Count], min_count: u64) -> Vec<Bin> {
    // Each entry has the indices of its first and last bin.
    let mut merged: Vec<(usize, usize, Count)> = Vec::new();
    for (index, &count) in counts.iter().enumerate() {
        let small = merged.pop_if(|last| last.2.is_small(min_count));
        merged.push(small.map_or((index, index, count), |small| (small.0, index, small.2 + count)));
    }
    while merged.len() > 1
        && let Some(small) = merged.pop_if(|last| last.2.is_small(min_count))
        && let Some(previous) = merged.pop()
    {
        merged.push((previous.0, small.1, previous.2 + small.2));
    }
    let bin = |(first, last, count): (usize, usize, Count)| Bin {
        lower: first.checked_sub(1).map(|previous| edges[previous]),
        upper: edges.get(last).copied(),
        count: count.rows(),
    };
    merged.into_iter().map(bin).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_that_few_rows_have_is_refused_without_masks() {
        let rules = SiteRules { min_count: 5, allows_small_counts: false };
        let is_allowed = |flagged: usize| {
            let mut values: Vec<f64> = (0..200).map(|row| f64::from(row < flagged)).collect();
            values.push(f64::NAN);
            rules.check_all(&[Figure::sums("flag", &values, None)], false).is_ok()
        };
        assert_eq!(
            [0, 1, 4, 5, 100, 196, 200].map(is_allowed),
            [true, false, false, true, true, false, true]
        );
    }
}
