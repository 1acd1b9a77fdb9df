//! Cox proportional hazards regression.
//!
//! By default each site is a stratum, so every risk set lies within one site and only sums over all of a site's events
//! leave it. With a common baseline, sites send masked sums for coarse time intervals instead.

mod concordance;
mod follow_up;
mod intervals;
mod likelihood;
pub mod local_strata;
mod method;
mod model;
mod pooled_risk_sets;
mod proportional_hazards;
mod questions;
mod residuals;
mod risk_set;
mod steps;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use method::{CoxMethod, CoxOptions, parse};
pub(crate) use model::CoxModel;

use crate::{
    Analysis, AnalysisError,
    exact_sum::ExactSum,
    section::SectionContext,
    settings::{KindSettings, listed},
    study::Method,
};

/// Settings of `kind = "cox"`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CoxSettings {
    /// The column with the time to the event or to censoring. Times must not be negative.
    pub time: String,
    /// The column that is yes or 1 for an event, and no or 0 for a censored row.
    pub event: String,
    /// The value of `event` that marks an event, such as `"dead"`. Every other value then marks a censored row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_value: Option<String>,
    /// The explanatory columns. The default is all other columns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The reference level of each categorical column, such as `{ station = "north" }`. The default is the
    /// first level in the schema.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reference: BTreeMap<String, String>,
    /// The smallest count that the result may show. A site declines if its policy requires more.
    #[serde(default = "crate::settings::default_min_count")]
    pub min_count: u64,
}

impl KindSettings for CoxSettings {
    fn validate(&self) -> Result<(), AnalysisError> {
        Ok(())
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let survival = [("time", self.time.as_str()), ("event", self.event.as_str())];
        survival.into_iter().chain(listed(&self.columns)).collect()
    }

    fn categorical_columns(&self) -> Vec<&str> {
        self.reference.keys().map(String::as_str).collect()
    }

    fn uses_all_columns(&self) -> bool {
        self.columns.is_empty()
    }

    fn min_count(&self) -> u64 {
        self.min_count
    }

    fn needs_secure_aggregation(&self) -> bool {
        false
    }
}

pub(crate) fn build(
    settings: &CoxSettings,
    context: &SectionContext,
) -> Result<Box<dyn Analysis>, AnalysisError> {
    method::CoxMethod::from(settings.clone()).build(context)
}

/// Returns an overflow flag and the sums. After an overflow they would cover a subset of the rows, so zeros are sent.
fn write_sums<const N: usize>(sums: &[ExactSum<N>], fits: bool) -> Vec<i64> {
    let mut answer = vec![i64::from(!fits)];
    for sum in sums.iter().filter(|_| fits) {
        sum.write(&mut answer);
    }
    answer.resize(1 + N * sums.len(), 0);
    answer
}
