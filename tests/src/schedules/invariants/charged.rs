//! Invariant: every release appears in the privacy ledger exactly once.

use crate::schedules::CommittedRound;
use privacy::journal::JournalEntry;

/// Checks that the ledger has one entry per committed round of `run`. If `before` is set, a single entry
/// covers all rounds.
///
/// # Errors
/// Fails if a release was not charged, or was charged twice.
pub fn releases_are_charged(
    rounds: &[CommittedRound],
    ledger: &[JournalEntry],
    run: &str,
    before: bool,
) -> Result<(), String> {
    let lines = |round: u64| {
        let of = |entry: &&JournalEntry| matches!(entry, JournalEntry::Released { run: r, round: n, .. } if r == run && *n == round);
        ledger.iter().filter(of).count()
    };
    for committed in rounds {
        let line = if before { 0 } else { committed.round + 1 };
        match lines(line) {
            1 => {}
            0 => return Err(format!("round {} is released and not in the ledger", committed.round)),
            more => return Err(format!("round {} is in the ledger {more} times", committed.round)),
        }
    }
    Ok(())
}
