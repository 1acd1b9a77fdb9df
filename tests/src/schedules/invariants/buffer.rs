//! Invariants of asynchronous runs: each update is aggregated once, with the correct staleness, and no
//! confirmed update is lost.

use coordinator::machine::{AsyncState, BufferedUpdate};
use std::collections::BTreeSet;

/// Updates by worker and the version that they were trained on.
pub type UpdateSet = BTreeSet<(String, u64)>;

/// Checks the `buffer` from which version `round` is committed. `before` holds the updates of all earlier
/// versions, across coordinator restarts.
///
/// # Errors
/// Fails if an update is aggregated twice, is too stale, or has the wrong staleness.
pub fn aggregated_once(
    round: u64,
    buffer: &[BufferedUpdate],
    before: &UpdateSet,
    max_staleness: u64,
) -> Result<(), String> {
    let mut all = before.clone();
    for BufferedUpdate { worker, version, staleness, .. } in buffer {
        if !all.insert((worker.clone(), *version)) {
            return Err(format!("the update of {worker} on version {version} is counted again in {round}"));
        }
        if version.checked_add(*staleness) != Some(round) || *staleness > max_staleness {
            return Err(format!(
                "{worker}'s update on version {version} has staleness {staleness} in version {round}, at most \
                 {max_staleness} are accepted"
            ));
        }
    }
    if buffer.is_empty() { Err(format!("version {round} is made of nothing")) } else { Ok(()) }
}

/// Checks that an update confirmed to its worker is in a committed version or in the stored buffer.
///
/// # Errors
/// Fails if it is in neither.
pub fn confirmation_is_durable(
    worker: &str,
    version: u64,
    counted: &UpdateSet,
    disk: &AsyncState,
) -> Result<(), String> {
    let in_buffer = disk.buffer.iter().any(|one| one.worker == worker && one.version == version);
    if in_buffer || counted.contains(&(worker.to_owned(), version)) {
        return Ok(());
    }
    Err(format!("{worker} was told that its update on version {version} counts, and the disk has none"))
}

/// Checks at the end of a run that every confirmed update was aggregated or is in the final buffer.
///
/// # Errors
/// Names the first lost update.
pub fn nothing_lost(
    reported: &UpdateSet,
    counted: &UpdateSet,
    last: &[BufferedUpdate],
) -> Result<(), String> {
    let waits = |(worker, version): &&(String, u64)| {
        last.iter().any(|one| one.worker == *worker && one.version == *version)
    };
    match reported.difference(counted).find(|update| !waits(update)) {
        Some((worker, version)) => Err(format!("the update of {worker} on version {version} is lost")),
        None => Ok(()),
    }
}
