//! Kaplan-Meier survival curves on a grid of times, with confidence bands and a log-rank test.

mod estimate;
mod grid;
mod private;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Analysis, AnalysisError, Context,
    settings::KindSettings,
    variables::{Groups, Survival},
};

/// The most intervals of the time grid.
const MAX_INTERVALS: usize = 20_000;
/// The valid values of `step` and `until`.
const TIMES: std::ops::RangeInclusive<f64> = 1e-12..=1e18;

/// Settings of `kind = "kaplan-meier"`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KaplanMeierSettings {
    /// The column with the time to the event or to censoring. Times must not be negative.
    pub time: String,
    /// The column that is yes or 1 for an event, and no or 0 for a censored row.
    pub event: String,
    /// The value of `event` that marks an event, such as `"dead"`. Every other value then marks a censored row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_value: Option<String>,
    /// A categorical or yes/no column. Each level gets its own curve, and a log-rank test compares them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The spacing of the time grid. The result is exact if every time is a multiple of it. The default is
    /// the smallest power of ten that gives at most 10,000 intervals. With `[privacy]`, it gives at most 20.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<f64>,
    /// The end of follow-up. Later times count as censored at this time. The default covers all rows.
    /// With `[privacy]`, it is the end of the declared range of `time`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<f64>,
    /// The smallest count that the result may show. A site declines if its policy requires more.
    #[serde(default = "crate::settings::default_min_count")]
    pub min_count: u64,
}

impl KindSettings for KaplanMeierSettings {
    fn validate(&self) -> Result<(), AnalysisError> {
        for (key, value) in [("step", self.step), ("until", self.until)] {
            if let Some(value) = value.filter(|value| !TIMES.contains(value)) {
                return Err(AnalysisError::setting(key, format!("is {value}, expected 1e-12 to 1e18")));
            }
        }
        if let (Some(step), Some(end)) = (self.step, self.until)
            && (grid::Grid { step, end }).intervals() > MAX_INTERVALS
        {
            let problem =
                format!("is {step}, which gives more than {MAX_INTERVALS} intervals up to {end}: raise it");
            return Err(AnalysisError::setting("step", problem));
        }
        Ok(())
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let survival = [("time", self.time.as_str()), ("event", self.event.as_str())];
        survival.into_iter().chain(self.by.iter().map(|by| ("by", by.as_str()))).collect()
    }

    fn categorical_columns(&self) -> Vec<&str> {
        self.by.iter().map(String::as_str).collect()
    }

    fn uses_all_columns(&self) -> bool {
        false
    }

    fn min_count(&self) -> u64 {
        self.min_count
    }

    fn needs_secure_aggregation(&self) -> bool {
        true
    }

    fn private_releases(&self) -> Option<u32> {
        Some(1)
    }
}

pub(crate) fn build(
    settings: &KaplanMeierSettings,
    context: &Context,
) -> Result<Box<dyn Analysis>, AnalysisError> {
    let exact = grid::KaplanMeier {
        survival: Survival::new(context, &settings.time, &settings.event, settings.event_value.as_deref())?,
        groups: Groups::new(context, settings.by.as_deref())?,
        columns: context.columns.clone(),
        settings: settings.clone(),
    };
    Ok(match context.privacy {
        None => Box::new(exact),
        Some(privacy) => Box::new(private::PrivateKaplanMeier::new(exact, privacy)?),
    })
}
