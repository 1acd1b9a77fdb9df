//! The times at which a report lists estimates and numbers at risk.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{AnalysisError, rounding::round_step, time_grid::Grid};

/// The most gaps between the default times.
const DEFAULT_GAPS: f64 = 8.0;
const MAX_TIMES: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TableTimes {
    /// The times at which the result lists estimates and numbers at risk, in ascending order, such as
    /// `[0, 12, 24]`. They must be multiples of `step`. The default is up to nine evenly spaced times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    times: Option<Vec<f64>>,
}

impl TableTimes {
    pub(crate) fn validate(&self, step: Option<f64>, until: Option<f64>) -> Result<(), AnalysisError> {
        let Some(times) = &self.times else { return Ok(()) };
        let end = until.unwrap_or(1e18);
        let is_between_steps = |time: f64, step: f64| time != end && !(Grid { step, end }).locate(time).1;
        let problem = if !(1..=MAX_TIMES).contains(&times.len()) {
            format!("has {} times, expected 1 to {MAX_TIMES}", times.len())
        } else if let Some(time) = times.iter().find(|time| !(0.0..=1e18).contains(*time)) {
            format!("contains {time}, expected times from 0 to 1e18")
        } else if let Some(time) = times.iter().find(|&&time| time > end) {
            format!("contains {time}, but follow-up ends at {end}: remove it, or raise `until`")
        } else if let Some([first, second]) = times.windows(2).find(|pair| pair[0] >= pair[1]) {
            format!("has {second} after {first}: list each time once, in ascending order")
        } else if let Some(step) = step
            && let Some(time) = times.iter().find(|&&time| is_between_steps(time, step))
        {
            format!("contains {time}, which is not a multiple of the step {step}: change it, or set `step`")
        } else {
            return Ok(());
        };
        Err(AnalysisError::setting("times", problem))
    }

    /// Returns the times for curves of which the longest ends at the slot `last`.
    pub(super) fn resolve(&self, grid: Grid, last: usize) -> Vec<f64> {
        self.times.clone().unwrap_or_else(|| {
            let stride = libm::round(round_step(grid.time(last.max(1)) / DEFAULT_GAPS) / grid.step) as usize;
            (0..=last).step_by(stride.max(1)).map(|slot| grid.time(slot)).collect()
        })
    }
}
