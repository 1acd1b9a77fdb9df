//! The evaluation of a report's model.

use algorithms::evaluation::EvaluationSummary;
use serde::{Deserialize, Serialize};

use super::Report;

/// The pooled figures of a model on held-out rows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ModelEvaluation {
    /// The figures and curves. It has none if `failure` is set.
    pub summary: EvaluationSummary,
    /// The names of the classes.
    pub classes: Vec<String>,
    /// Why the model could not be evaluated.
    pub failure: Option<String>,
}

impl ModelEvaluation {
    pub(crate) fn new(outcome: Result<(EvaluationSummary, Vec<String>), String>) -> Self {
        match outcome {
            Ok((summary, classes)) => Self { summary, classes, failure: None },
            Err(reason) => Self { failure: Some(reason), ..Self::default() },
        }
    }

    /// Returns the evaluation of a report, or of the first named analysis that has one.
    pub fn from_report(report: &Report) -> Option<Self> {
        let mut evaluation = report
            .evaluation
            .clone()
            .or_else(|| report.parts.iter().find_map(|(_, part)| Self::from_report(part)))?;
        // Noised sums do not count their sites, and every site of the run sends them.
        if evaluation.summary.noised {
            let EvaluationSummary { sites_asked, figures, .. } = &mut evaluation.summary;
            *sites_asked = report.sites.len();
            for figure in figures.values_mut() {
                figure.coverage.sites = report.sites.len();
            }
        }
        Some(evaluation)
    }
}
