//! The limits that stay finite if a run file has no timeout.

use crate::{CohortSpec, EvaluationSpec, RunSpec};

/// Seconds that a run waits for approvals and confirmations, or for a built-in model that reports no progress.
pub const WAIT_S: u64 = 600;
/// The timeout of an evaluation that runs stored before 0.2.0 have by default.
pub(crate) const EVALUATION_S: u64 = 120;
/// A custom training loop may report nothing until it ends.
const CUSTOM_SILENCE_S: u64 = 3_600;

impl CohortSpec {
    /// Returns the seconds that a run waits for anything but a site's work.
    pub fn wait_s(&self) -> u64 {
        self.deadline_s.unwrap_or(WAIT_S)
    }
}

impl EvaluationSpec {
    /// Returns the seconds after which an evaluation first looks at the sites that have not answered.
    pub fn wait_s(&self) -> u64 {
        self.deadline_s.unwrap_or(EVALUATION_S)
    }
}

/// Returns the seconds without progress after which a run without a timeout may continue without a site.
pub fn silence_s(spec: &RunSpec) -> u64 {
    if spec.external().is_some() { CUSTOM_SILENCE_S } else { WAIT_S }
}

/// Gives both timeouts the values that omitted keys had before 0.2.0.
pub(crate) fn state_defaults(spec: &mut RunSpec) {
    spec.cohort.deadline_s = Some(spec.cohort.wait_s());
    spec.evaluation.deadline_s = Some(spec.evaluation.wait_s());
}
