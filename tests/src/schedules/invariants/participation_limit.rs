//! Invariant: no worker participates more often, or at shorter intervals, than the privacy accounting
//! assumes.

use crate::schedules::CommittedRound;
use std::collections::BTreeMap;

/// Checks that each worker is in at most `most` committed rounds, at least `separation` rounds apart.
///
/// # Errors
/// Fails if a worker exceeds either limit.
pub fn capped(rounds: &[CommittedRound], most: u64, separation: u64) -> Result<(), String> {
    let mut counted: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for committed in rounds {
        for worker in &committed.participants {
            counted.entry(worker).or_default().push(committed.round);
        }
    }
    for (worker, of) in counted {
        let near = of.windows(2).any(|two| two[1] - two[0] < separation);
        if of.len() as u64 > most || near {
            return Err(format!(
                "{worker} was counted in rounds {of:?}, allowed are {most}, {separation} apart"
            ));
        }
    }
    Ok(())
}
