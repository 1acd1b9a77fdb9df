//! The rows that a result's scores describe. Every label of those scores comes from here.

use analyses::{Report, report::evaluation::ModelEvaluation};
use serde::{Deserialize, Serialize};
use spec::RunSpec;

/// How the scored rows relate to those that the model was trained on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScoredRows {
    /// The model was not trained on them.
    #[default]
    HeldOut,
    /// A private analysis combines the held-out rows with the training rows, and corrects for overfitting.
    Combined,
    /// The run started from a model that may have been trained on them.
    Unknown,
}

impl ScoredRows {
    /// Returns the rows that a run scores. `report` is the result of an analysis.
    pub fn for_run(spec: &RunSpec, report: Option<&Report>) -> Self {
        if !spec::held_out::is_split_known(spec) {
            Self::Unknown
        } else if report.and_then(ModelEvaluation::from_report).is_some_and(|found| found.summary.noised) {
            Self::Combined
        } else {
            Self::HeldOut
        }
    }

    /// Returns the adjective for these rows, as in "on this site's held-out rows".
    pub fn adjective(self) -> &'static str {
        match self {
            Self::HeldOut => "held-out",
            Self::Combined => "training and held-out",
            Self::Unknown => "scored",
        }
    }
}
