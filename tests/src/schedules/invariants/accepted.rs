//! Invariant: an update that must be rejected never reaches the aggregate.

use crate::schedules::ByzantineBehaviour;

/// Checks an update that is about to be accumulated. `harmful` is the worker's behaviour, if it requires
/// rejection.
///
/// # Errors
/// Fails if the update must be rejected or has a non-finite value.
pub fn accepted(worker: &str, harmful: Option<ByzantineBehaviour>, values: &[f32]) -> Result<(), String> {
    if let Some(vice) = harmful {
        return Err(format!("an update of {worker} was accepted, which does {vice:?}"));
    }
    match values.iter().position(|value| !value.is_finite()) {
        Some(at) => Err(format!("an update of {worker} was accepted, whose value {at} is {}", values[at])),
        None => Ok(()),
    }
}
