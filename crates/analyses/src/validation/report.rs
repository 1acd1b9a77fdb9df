//! The report of a cross-validation, and what the metrics of each type of outcome provide for it.

use serde::{Deserialize, Serialize};

use super::{folds::Folds, model::HeldOut};
use crate::{
    AnalysisKind, Report,
    count::Count,
    report::{Cell, Table},
};

/// The last answer of a validation, for one type of outcome.
pub(super) trait Metrics {
    fn words(&self) -> usize;
    fn answer(&self, folds: &[HeldOut]) -> Vec<i64>;
    fn read(&self, sum: &[i64], min_count: u64) -> Scores;
}

/// Metrics by their column names.
pub(super) type MetricRow = Vec<(&'static str, f64)>;

#[derive(Debug, Default)]
pub(super) struct Scores {
    pub(super) pooled: MetricRow,
    pub(super) by_fold: Vec<MetricRow>,
    /// Whether few people in some fold have one of the outcomes.
    pub(super) has_rare_outcome: bool,
    pub(super) calibration: Option<Table>,
    pub(super) notes: Vec<String>,
}

/// What the coordinator knows before the last round.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FoldSummary {
    pub(super) sizes: Vec<Count>,
    pub(super) left_out: Count,
    pub(super) separates_related_rows: bool,
    /// Whether each fold lies within one site.
    pub(super) by_site: bool,
    pub(super) model_title: String,
}

/// Adds the consecutive parts of `words`, which each have the given length.
pub(super) fn add_parts(words: &[i64], length: usize) -> Vec<i64> {
    (0..length).map(|at| words[at..].iter().step_by(length).copied().fold(0, i64::wrapping_add)).collect()
}

pub(super) fn build(
    kind: AnalysisKind,
    folds: &Folds,
    summary: &FoldSummary,
    scores: Scores,
    min_count: u64,
) -> Report {
    let scheme = match folds.column() {
        None => format!("{}-fold cross-validation", summary.sizes.len()),
        Some(_) if folds.are_sites() => "Leave-one-site-out validation".to_owned(),
        Some(grouping) => format!("Cross-validation by {}", grouping.name),
    };
    let mut report = Report::new(kind, format!("{scheme}: {}", summary.model_title));
    let used: Count = summary.sizes.iter().copied().sum();
    [report.rows_used, report.rows_left_out] = [used, summary.left_out].map(|count| count.cell(min_count));
    report.notes.push("Each row is scored by the model that was fitted without its fold.".to_owned());

    let mut by_fold = Table::new("folds", "Held-out folds", &["fold", "rows"]);
    by_fold.columns.extend(scores.by_fold[0].iter().map(|&(name, _)| name.to_owned()));
    for ((name, size), metrics) in folds.names().iter().zip(&summary.sizes).zip(&scores.by_fold) {
        // With the pooled metrics, the other folds would reveal a single hidden one.
        let cells = metrics
            .iter()
            .map(|&(_, value)| if scores.has_rare_outcome { Cell::Hidden } else { value.into() });
        by_fold.rows.push([name.as_str().into(), size.cell(min_count)].into_iter().chain(cells).collect());
        if size.rows() == 0 {
            report.notes.push(format!("Fold `{name}` has no usable rows."));
        }
    }
    let pooled = scores.pooled.into_iter().map(|(name, value)| (name, value.into())).collect();
    report.tables = vec![Table::single_row("performance", "Performance", pooled), by_fold];
    report.tables.extend(scores.calibration);

    report.notes.extend(scores.notes);
    if scores.has_rare_outcome {
        report.notes.push(format!(
            "The metrics of single folds are hidden, because fewer than {min_count} people in a fold have one of the outcomes."
        ));
    }
    if summary.separates_related_rows {
        report.notes.push(match folds.column() {
            None => "Some rows are identical in the model's columns. Each site spreads its copies evenly over the folds.".to_owned(),
            Some(grouping) => format!(
                "Column `{}` puts rows of one person in different folds, so the metrics may be too optimistic for new people.",
                grouping.name
            ),
        });
    }
    if used.repeats() > 0 {
        report.note_repeated_people();
    }
    report
}
