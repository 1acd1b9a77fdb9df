//! Answers questions about all stored runs from memory, so that work on one run does not read the others.

use super::{
    RunRecord, Store, StoreError,
    backend::Query,
    tables::{EVENTS, RUNS},
    tombstones,
    unloadable::decode_run,
};
use platform::sync::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::MutexGuard,
};

/// What a serving coordinator knows about its stored runs. Without an index, the store reads all records instead.
#[derive(Debug, Default)]
pub(super) struct RunIndex {
    /// The runs from whose model a stored or deleted run has started.
    origins: BTreeSet<String>,
    /// Includes every run that has not ended.
    active: BTreeSet<String>,
    /// The lengths of the ended runs' event logs at start-up, until their actors take them.
    log_lengths: BTreeMap<String, u64>,
}

impl RunIndex {
    fn new(store: &Store, runs: &[RunRecord]) -> Result<Self, StoreError> {
        let origins = tombstones(store)?.into_iter().filter_map(|run| run.origin).collect();
        let mut index = Self { origins, ..Self::default() };
        for run in runs {
            index.add(run);
        }
        Ok(index)
    }

    fn add(&mut self, run: &RunRecord) {
        self.origins.extend(run.history.origin.clone());
        if !run.has_ended() {
            self.active.insert(run.id.clone());
        }
    }
}

fn lock_index(store: &Store) -> MutexGuard<'_, Option<RunIndex>> {
    lock(&store.index)
}

/// Builds the index from all stored runs. Call before any of them starts.
pub(super) fn index_runs(store: &Store, runs: &[RunRecord]) -> Result<(), StoreError> {
    let ended: Vec<&str> = runs.iter().filter(|run| run.has_ended()).map(|run| run.id.as_str()).collect();
    let last = store.database.begin_read()?.last_numbers(EVENTS.id, &ended)?;
    let log_lengths = last.into_iter().map(|key| (key.name, key.number + 1)).collect();
    *lock_index(store) = Some(RunIndex { log_lengths, ..RunIndex::new(store, runs)? });
    Ok(())
}

/// Commits a record and updates the index. A commit that fails may still have happened, so entries are added
/// before it and removed only after it.
pub(super) fn commit_indexed(
    store: &Store,
    run: &RunRecord,
    commit: impl FnOnce() -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    if let Some(index) = lock_index(store).as_mut() {
        index.add(run);
        index.log_lengths.remove(&run.id);
    }
    commit()?;
    if let Some(index) = lock_index(store).as_mut().filter(|_| run.has_ended()) {
        index.active.remove(&run.id);
    }
    Ok(())
}

fn query_index<T>(store: &Store, query: impl FnOnce(&RunIndex) -> T) -> Result<T, StoreError> {
    if let Some(index) = lock_index(store).as_ref() {
        return Ok(query(index));
    }
    Ok(query(&RunIndex::new(store, &store.runs()?)?))
}

/// Reads one run's record.
pub(crate) fn read_run(store: &Store, id: &str) -> Result<Option<RunRecord>, StoreError> {
    let reader = store.database.begin_read()?;
    reader.get(RUNS, id)?.map(|bytes| decode_run(&*reader, id, &bytes)).transpose()
}

/// Reads the runs that have not ended, in order of submission.
pub(super) fn active_runs(store: &Store) -> Result<Vec<RunRecord>, StoreError> {
    let mut runs = Vec::new();
    for id in query_index(store, |index| index.active.clone())? {
        runs.extend(read_run(store, &id)?.filter(|run| !run.has_ended()));
    }
    runs.sort_by_key(|run| run.number);
    Ok(runs)
}

/// Returns whether a stored or deleted run has started from this run's model.
pub(super) fn has_descendant(store: &Store, id: &str) -> Result<bool, StoreError> {
    query_index(store, |index| index.origins.contains(id))
}

/// Returns [`Store::next_sequence`] for a run whose actor starts. At start-up, an ended run needs no query.
pub(crate) fn take_log_length(store: &Store, id: &str) -> Result<u64, StoreError> {
    let known = lock_index(store).as_mut().and_then(|index| index.log_lengths.remove(id));
    known.map_or_else(|| store.next_sequence(id), Ok)
}
