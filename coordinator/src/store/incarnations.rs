//! Records how far each private run had come whenever the coordinator started.
//!
//! A round number alone does not identify a release. A restored coordinator repeats rounds, and may give a lost run's id
//! to a new run. Each start therefore gets a random incarnation id, under which workers record the rounds that they see.

use super::{
    RunRecord, Store, StoreError,
    backend::{Query, Writer},
    tables::{INCARNATIONS, PROGRESS, Progress},
    tombstones,
};
use serde::{Deserialize, Serialize};

/// The rounds that an earlier incarnation assigned to a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AssignedRounds {
    pub(crate) incarnation: u64,
    pub(crate) first: u64,
    /// The round after the last assigned one.
    pub(crate) end: u64,
}

/// The rounds of one run and one incarnation that the store lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostRounds {
    pub(super) first: u64,
    pub(super) end: u64,
    /// Whether the store also lacks the run's submission, and so the cost that was charged in advance.
    pub(super) has_submission: bool,
}

/// Starts an incarnation and returns its id, which is never 0. `runs` are all stored runs.
pub(crate) fn begin_incarnation(store: &Store, runs: &[RunRecord]) -> Result<u64, StoreError> {
    let private = runs.iter().filter(|run| run.spec.pipeline().is_private() || run.is_placeholder());
    let stored = private.map(|run| (run.id.clone(), (run.round, !run.members.is_empty())));
    let deleted = tombstones(store)?.into_iter().map(|run| (run.id, (run.rounds, true)));
    let id = u64::from_le_bytes(identity::random()).max(1);
    let transaction = store.database.begin_write()?;
    let sequence = transaction.count(INCARNATIONS.id)?;
    transaction.insert(INCARNATIONS, id, sequence)?;
    // The rows of a run are in order, so the latest one remains.
    let mut latest = std::collections::BTreeMap::new();
    for row in transaction.scan(PROGRESS, ..) {
        let (key, progress) = row?;
        latest.insert(key.name, progress);
    }
    for (run, progress) in stored.chain(deleted) {
        if latest.get(&run) != Some(&progress) {
            transaction.insert(PROGRESS, (run.as_str(), sequence), progress)?;
        }
    }
    transaction.commit()?;
    Ok(id)
}

fn progress_at(transaction: &dyn Writer, run: &str, sequence: u64) -> Result<Option<Progress>, StoreError> {
    Ok(transaction.last(PROGRESS, (run, 0)..=(run, sequence))?.map(|(_, progress)| progress))
}

/// Returns the rounds that the store lacks, if a worker was assigned `assigned` and knows of `committed` rounds. The last
/// assigned round counts, because it may have been released after the worker lost its connection.
pub(super) fn lost_rounds(
    transaction: &dyn Writer,
    run: &str,
    committed: u64,
    assigned: AssignedRounds,
) -> Result<Option<LostRounds>, StoreError> {
    let end = assigned.end.max(committed);
    let sequence = transaction.get(INCARNATIONS, assigned.incarnation)?;
    let (first, has_submission) = match sequence {
        None => (assigned.first, assigned.first == 0),
        Some(sequence) => match progress_at(transaction, run, sequence + 1)? {
            None => (0, true),
            Some((rounds, is_open)) if committed > rounds || end > rounds + u64::from(is_open) => {
                (rounds, false)
            }
            Some(_) => return Ok(None),
        },
    };
    Ok((first < end).then_some(LostRounds { first, end, has_submission }))
}
