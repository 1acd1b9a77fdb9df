//! Noise that clients add together: conditions on the run file, and the name of what is uploaded.

use super::{RunSpec, SpecError, check::require};

/// The one vector of an upload of noise shares: integers of a ring.
pub const SHARES: &str = "shares";

pub(super) fn check(spec: &RunSpec, privacy: &privacy::PrivacySpec) -> Result<(), SpecError> {
    let Some(least) = privacy.least_shares() else { return Ok(()) };
    let cohort = &spec.cohort;
    require(cohort.min_updates as u64 >= least.get(), "cohort.min_updates", || {
        format!(
            "{} is below `privacy.least_shares`, {least}: a round with fewer noise shares would not be as \
             private as promised; expected at least {least}, and one more for each client that may be \
             curious about the others",
            cohort.min_updates
        )
    })?;
    require(spec.expected_clients() >= cohort.min_updates as f64, "cohort.min_updates", || {
        format!("a cohort of {} has never so many updates", spec.expected_clients())
    })?;
    require(spec.vetting.max_norm.is_none(), "vetting.max_norm", || {
        "what arrives are integers with noise, which are checked against what noise can be; leave the key out"
            .into()
    })
}
