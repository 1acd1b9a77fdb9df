//! Invariant: a round does not close before its deadline while it is still waiting for a worker.

use crate::schedules::Millis;

/// Checks a round that closes at `now`. `awaited` lists the workers that have not responded.
///
/// # Errors
/// Fails if a worker is still awaited and the deadline has not passed.
pub fn waits_until_deadline(awaited: &[&str], now: Millis, deadline: Millis) -> Result<(), String> {
    if awaited.is_empty() || now >= deadline {
        return Ok(());
    }
    Err(format!("the round closes without {awaited:?} at {now}, its deadline is at {deadline}"))
}
