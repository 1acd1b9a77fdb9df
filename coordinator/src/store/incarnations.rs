//! Records how far each private run had come whenever the coordinator started.
//!
//! A round number alone does not identify a release. A restored coordinator repeats rounds, and may give a lost run's id
//! to a new run. Each start therefore gets a random incarnation id, under which workers record the rounds that they see.

use super::{RunRecord, Store, StoreError, backup::TableCopier, tombstones};
use redb::{ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

/// The sequence number of each incarnation.
const INCARNATIONS: TableDefinition<u64, u64> = TableDefinition::new("incarnations");
/// A run's [`Progress`] when the incarnation with a sequence number started. Only changes are stored.
const PROGRESS: TableDefinition<(&str, u64), Progress> = TableDefinition::new("progress");

/// The number of committed rounds, and whether the next one may have been assigned.
type Progress = (u64, bool);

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

pub(super) fn copy(copying: &TableCopier<'_>) -> Result<(), StoreError> {
    copying.table(INCARNATIONS)?;
    copying.table(PROGRESS)
}

/// Starts an incarnation and returns its id, which is never 0. `runs` are all stored runs.
pub(crate) fn begin_incarnation(store: &Store, runs: &[RunRecord]) -> Result<u64, StoreError> {
    let private = runs.iter().filter(|run| run.spec.pipeline().is_private());
    let stored = private.map(|run| (run.id.clone(), (run.round, !run.members.is_empty())));
    let deleted = tombstones(store)?.into_iter().map(|run| (run.id, (run.rounds, true)));
    let id = u64::from_le_bytes(identity::random()).max(1);
    let transaction = store.database.begin_write()?;
    let sequence = transaction.open_table(INCARNATIONS)?.len()?;
    transaction.open_table(INCARNATIONS)?.insert(id, sequence)?;
    for (run, progress) in stored.chain(deleted) {
        if progress_at(&transaction, &run, sequence)? != Some(progress) {
            transaction.open_table(PROGRESS)?.insert((run.as_str(), sequence), progress)?;
        }
    }
    transaction.commit()?;
    Ok(id)
}

fn progress_at(
    transaction: &WriteTransaction,
    run: &str,
    sequence: u64,
) -> Result<Option<Progress>, StoreError> {
    let table = transaction.open_table(PROGRESS)?;
    let last = table.range((run, 0)..=(run, sequence))?.next_back().transpose()?;
    Ok(last.map(|(_, progress)| progress.value()))
}

/// Returns the rounds that the store lacks, if a worker was assigned `assigned` and knows of `committed` rounds. The last
/// assigned round counts, because it may have been released after the worker lost its connection.
pub(super) fn lost_rounds(
    transaction: &WriteTransaction,
    run: &str,
    committed: u64,
    assigned: AssignedRounds,
) -> Result<Option<LostRounds>, StoreError> {
    let end = assigned.end.max(committed);
    let sequence = transaction.open_table(INCARNATIONS)?.get(assigned.incarnation)?.map(|row| row.value());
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
