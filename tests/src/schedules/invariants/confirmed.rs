//! Invariant: a worker's client state includes a round only if the coordinator durably committed that round
//! with the worker's update.

use crate::schedules::CommittedRound;
use site::client_state::DurableClientState;

/// Checks the state of `worker` against the committed rounds.
///
/// # Errors
/// Fails if the state includes a round that is not durable or did not aggregate the worker's update.
pub fn confirmed(
    worker: &str,
    durable: &DurableClientState,
    rounds: &[CommittedRound],
) -> Result<(), String> {
    let Some(round) = durable.round else { return Ok(()) };
    let included = |committed: &CommittedRound| {
        committed.round == round && committed.participants.iter().any(|participant| participant == worker)
    };
    if rounds.iter().rev().any(included) {
        return Ok(());
    }
    Err(format!("{worker} keeps the state of round {round}, which is not committed with its update"))
}
