//! Invariant: rounds are committed exactly once and consecutively, despite restarts.

use crate::schedules::CommittedRound;

/// Checks the round `next`, which is about to be committed after `rounds`.
///
/// # Errors
/// Fails if it does not directly follow the last one.
pub fn monotone(rounds: &[CommittedRound], next: u64) -> Result<(), String> {
    let expected = rounds.last().map_or(0, |last| last.round + 1);
    if next == expected {
        return Ok(());
    }
    Err(format!("round {next} was committed where round {expected} was due"))
}
