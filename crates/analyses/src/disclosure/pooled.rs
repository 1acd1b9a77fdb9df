//! The size round, in which the sites of a masked analysis add up their counts before they send any other sum.
//!
//! The coordinator returns the totals, and each site applies its own limits to them.

use std::collections::BTreeMap;

use super::{Audit, Figure, RowSelection, SiteLimits, figure::FigureKind};
use crate::{Analysis, AnalysisError, Columns, Context, analysis::check_length, study::Study};

/// Identifies a figure at every site: by its analysis, its name, and the number of earlier ones like it.
type FigureKey = (usize, String, usize);

/// The position of each count in the answer of a size round. It follows from the run file alone.
#[derive(Debug, Clone)]
pub struct SizeLayout {
    positions: BTreeMap<FigureKey, usize>,
    /// The figures of a table without rows.
    empty: Audit,
}

impl SizeLayout {
    /// Lists the counts of the exact `analysis` that was built from `study`, in a run with these `derived` variables.
    pub fn new(
        study: &Study,
        context: &Context,
        analysis: &dyn Analysis,
        derived: Vec<String>,
    ) -> Result<Self, AnalysisError> {
        let rows = Columns::from_numbers(&context.columns, vec![Vec::new(); context.columns.len()])?;
        let selection = RowSelection {
            derived: derived.into_iter().map(|name| (name, Vec::new())).collect(),
            ..RowSelection::default()
        };
        let mut positions = BTreeMap::new();
        let empty = Audit::for_study(study, context, analysis, &rows, &selection)?;
        for key in keys(&empty).into_iter().flatten() {
            let next = positions.len();
            positions.entry(key).or_insert(next);
        }
        Ok(Self { positions, empty })
    }

    /// Returns the number of words in an answer.
    pub fn words(&self) -> usize {
        self.positions.len()
    }

    fn positions(&self, audit: &Audit) -> Vec<Option<usize>> {
        keys(audit).into_iter().map(|key| self.positions.get(&key?).copied()).collect()
    }

    /// Returns one site's counts.
    pub fn answer(&self, audit: &Audit) -> Vec<i64> {
        let mut counts: Vec<Option<u64>> = vec![None; self.words()];
        for (figure, position) in
            audit.groups.iter().flat_map(|(_, figures)| figures).zip(self.positions(audit))
        {
            if let Some(count) = position.map(|position| &mut counts[position]) {
                *count = Some(count.unwrap_or(u64::MAX).min(figure.people));
            }
        }
        counts.into_iter().map(|count| count.unwrap_or(0) as i64).collect()
    }

    /// Explains a total that is below a pooled limit. It reads no site's rows, so any site may send the message.
    pub fn check_totals(&self, totals: &[i64], limits: &SiteLimits) -> Result<(), AnalysisError> {
        let mut audit = self.empty.clone();
        self.apply(totals, &mut audit)?;
        for (_, figures) in &mut audit.groups {
            figures.retain(|figure| {
                matches!(figure.kind, FigureKind::Total | FigureKind::Parameters(_))
                    && limits.pooled(figure).is_some()
            });
        }
        audit.check(limits)
    }

    /// Gives a site's figures the sum of all answers. A figure that the layout lacks keeps only its own count.
    pub fn apply(&self, totals: &[i64], audit: &mut Audit) -> Result<(), AnalysisError> {
        check_length(totals, self.words())?;
        let positions = self.positions(audit);
        for (figure, position) in audit.groups.iter_mut().flat_map(|(_, figures)| figures).zip(positions) {
            figure.pooled = position.map(|position| totals[position].max(0) as u64);
        }
        Ok(())
    }
}

/// Returns the key of each figure that can be pooled. A total shares the count of a model that rests on the same rows.
fn keys(audit: &Audit) -> Vec<Option<FigureKey>> {
    let mut keys = Vec::new();
    for (group, (_, figures)) in audit.groups.iter().enumerate() {
        let mut seen = BTreeMap::new();
        for Figure { name, kind, is_exposed, .. } in figures {
            let is_size = !is_exposed
                && !matches!(kind, FigureKind::Part | FigureKind::Sums { .. } | FigureKind::Weights { .. });
            keys.push(is_size.then(|| {
                let earlier = seen
                    .entry((name, *kind == FigureKind::Total))
                    .and_modify(|count| *count += 1)
                    .or_insert(0);
                (group, name.clone(), *earlier)
            }));
        }
    }
    keys
}
