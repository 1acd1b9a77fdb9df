//! Invariant: a worker is reported as stuck only if it is connected and makes no progress.

use crate::schedules::Millis;

/// Checks how the log classifies `worker`. `still` is the time since its last progress, or `None` if it is
/// disconnected. A worker is stuck once `still` reaches `limit`.
///
/// # Errors
/// Fails if `stuck` does not match that definition.
pub fn stragglers(worker: &str, stuck: bool, still: Option<Millis>, limit: Millis) -> Result<(), String> {
    let is_stuck = still.is_some_and(|still| still >= limit);
    if stuck == is_stuck {
        return Ok(());
    }
    let reported = if stuck { "stuck" } else { "late and not stuck" };
    Err(format!(
        "{worker} is said to be {reported}, its progress stands still for {still:?} ms (limit {limit})"
    ))
}
