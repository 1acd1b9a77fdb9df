//! Invariant: spent privacy budget is never refunded, even if the coordinator is restored from a backup that
//! lacks later releases.

use crate::schedules::CommittedRound;
use privacy::PrivacyLedger;

/// Checks the ledger after a worker that has seen `observed_rounds` rounds connects. It must cover the current history
/// and the rounds lost in the restore.
///
/// # Errors
/// Fails if the ledger has too few releases.
pub fn budget_not_refunded(
    ledger: &PrivacyLedger,
    rounds: &[CommittedRound],
    undone: &[CommittedRound],
    observed_rounds: u64,
) -> Result<(), String> {
    let lost = undone.iter().filter(|committed| committed.round < observed_rounds).count();
    let released = (rounds.len() + lost) as u64;
    let paid: u64 = ledger.events().iter().map(|event| event.count.get()).sum();
    if paid >= released {
        return Ok(());
    }
    Err(format!("{released} rounds were released, {lost} of them before a restore; the ledger has {paid}"))
}
