//! Gradient-boosted trees from summed histograms (Chen and Guestrin 2016).
//!
//! The first rounds count the rows and find the bins. After that, each round adds one level to the current
//! trees. Sites sum integer gradients for each node and bin, and the coordinator picks the splits. The
//! differentially private form samples its splits instead, and needs one round for each tree.

mod bins;
mod boosting;
mod histogram;
mod history;
mod objective;
mod partition;
mod private;
mod problem;
mod random_splits;
mod report;
mod site;
mod split;
mod summary;
mod surveyed;
mod tree;
pub(crate) mod xgboost;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Analysis, AnalysisError,
    section::SectionContext,
    settings::{KindSettings, listed},
    surveyed::with_survey,
};

/// Settings of `kind = "trees"`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TreesSettings {
    /// The column to predict.
    pub outcome: String,
    /// The feature columns. The default is all other columns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The number of boosting iterations, from 1 to 10,000. With more than two classes, an iteration adds one
    /// tree for each class. Default: 100.
    #[serde(default = "default_count")]
    pub count: u32,
    /// The maximum depth of a tree, from 1 to 10. With `[privacy]`, noise can lower it. Default: 4.
    #[serde(default = "default_depth")]
    pub depth: u32,
    /// The learning rate: above 0 and at most 1. Default: 0.1, or 4.5 / √`count` with `[privacy]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// The most bins of a numeric column, from 2 to 1,024. Default: 64.
    #[serde(default = "default_bins")]
    pub bins: u32,
    /// The L2 penalty on leaf values, which XGBoost calls `lambda`. Default: 1.
    #[serde(default = "one")]
    pub l2: f64,
    /// The smallest sum of Hessians in a leaf. Default: 1.
    #[serde(default = "one")]
    pub min_child_weight: f64,
    /// Stops after this many iterations without a lower validation loss, and keeps the best iteration. By
    /// default, all rows are used for training and all iterations are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_stopping: Option<u32>,
    /// The share of rows that `early_stopping` holds out: above 0 and at most 0.5. Default: 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validation: Option<f64>,
    /// The fewest rows in a leaf, and the smallest count that the result may show. A site declines if its
    /// policy requires more. Default: 5.
    #[serde(default = "crate::settings::default_min_count")]
    pub min_count: u64,
}

fn default_count() -> u32 {
    100
}

fn default_depth() -> u32 {
    4
}

fn default_bins() -> u32 {
    64
}

fn one() -> f64 {
    1.0
}

impl KindSettings for TreesSettings {
    fn validate(&self) -> Result<(), AnalysisError> {
        let ranges = [
            ("count", self.count, 1, 10_000),
            ("depth", self.depth, 1, 10),
            ("bins", self.bins, 2, 1_024),
            ("early_stopping", self.early_stopping.unwrap_or(1), 1, 10_000),
        ];
        for (key, value, low, high) in ranges {
            if !(low..=high).contains(&value) {
                return Err(AnalysisError::setting(key, format!("is {value}, expected {low} to {high}")));
            }
        }
        for (key, value, high) in [("rate", self.rate, 1.0), ("validation", self.validation, 0.5)] {
            if let Some(value) = value.filter(|&value| !(value > 0.0 && value <= high)) {
                let problem = format!("is {value}, expected above 0 and at most {high}");
                return Err(AnalysisError::setting(key, problem));
            }
        }
        for (key, value) in [("l2", self.l2), ("min_child_weight", self.min_child_weight)] {
            if !(0.0..=1e9).contains(&value) {
                return Err(AnalysisError::setting(key, format!("is {value}, expected 0 to 1e9")));
            }
        }
        if self.validation.is_some() && self.early_stopping.is_none() {
            return Err(AnalysisError::setting("validation", "needs `early_stopping`: set both or neither"));
        }
        Ok(())
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        [("outcome", self.outcome.as_str())].into_iter().chain(listed(&self.columns)).collect()
    }

    fn uses_all_columns(&self) -> bool {
        self.columns.is_empty()
    }

    fn min_count(&self) -> u64 {
        self.min_count
    }

    fn needs_secure_aggregation(&self) -> bool {
        true
    }

    fn outcome(&self) -> Option<&str> {
        Some(&self.outcome)
    }

    fn private_releases(&self) -> Option<u32> {
        Some(self.count)
    }
}

pub(crate) fn build(
    settings: &TreesSettings,
    context: &SectionContext,
) -> Result<Box<dyn Analysis>, AnalysisError> {
    let problem = problem::Problem::new(settings, context)?;
    let Some(privacy) = context.privacy else { return Ok(Box::new(boosting::Boosting::new(problem)?)) };
    // This also validates the settings and the declared ranges of trees with a survey.
    let plain = private::PrivateBoosting::new(problem, privacy)?;
    Ok(match context.survey() {
        Some((schedule, privacy)) => {
            let trees = surveyed::SurveyedBoosting::new(plain.problem, &context.columns, privacy);
            with_survey(trees, context, schedule, privacy)
        }
        None => Box::new(plain),
    })
}

/// Returns the error for a question or a sum that this analysis cannot have produced.
fn invalid(problem: &str) -> AnalysisError {
    AnalysisError::Message(problem.to_owned())
}

/// Mixes a value into a 64-bit hash with the SplitMix64 finaliser. It is not cryptographic.
pub(crate) fn mix(hash: u64, value: u64) -> u64 {
    let mut x = (hash ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
