//! Deletes a run's record, events and metrics in one transaction, and leaves a tombstone.
//!
//! Vector files are removed afterwards, because runs may share them. The transaction sets a flag that is
//! cleared once they are gone, so the next start finishes a deletion that a crash interrupted. Privacy ledgers
//! and the audit log are not touched, except that the deletion itself is audited.

use super::{
    EVENTS, META, METRICS, RUNS, RunRecord, Store, StoreError, StoredRunState, access,
    audit::AuditNote,
    backend::Query,
    decode, encode, run_index,
    tables::{DELETED, EVALUATIONS, QUARANTINE, RUN_FILES},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The key that is present while the vector files of a deleted run may still exist.
const SWEEP_PENDING: &str = "sweep";

/// The metadata that the coordinator retains for a deleted run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub(crate) id: String,
    pub(crate) number: u64,
    /// The final state without its reason, for workers that missed the end of the run.
    pub(crate) state: StoredRunState,
    /// The number of committed rounds. Workers may still report these rounds after the run is deleted.
    /// Without this count, the coordinator would mistake such a report for a rollback of its own state.
    pub(crate) rounds: u64,
    pub(crate) is_asynchronous: bool,
    /// The run from whose model this run started.
    pub(crate) origin: Option<String>,
    /// The workers that may have influenced the model. Unlearning needs them, so they are kept only if
    /// another run started from this one.
    pub(crate) contributors: BTreeSet<String>,
}

impl Tombstone {
    fn new(record: &RunRecord, has_descendant: bool) -> Self {
        let workers = record.members.iter().chain(record.committed.keys()).chain(record.history.first.keys());
        let contributors = workers.filter(|worker| has_descendant && record.may_include_worker(worker));
        Self {
            id: record.id.clone(),
            number: record.number,
            state: match record.state {
                StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. } => {
                    StoredRunState::Finished { reason: None }
                }
                StoredRunState::Failed { .. } => {
                    StoredRunState::Failed { reason: String::new(), cause: None }
                }
                _ => StoredRunState::Cancelled {},
            },
            rounds: record.round,
            is_asynchronous: record.spec.pipeline().is_asynchronous(),
            origin: record.history.origin.clone(),
            contributors: contributors.cloned().collect(),
        }
    }
}

/// Deletes a run's rows and writes `note` to the audit log, all or nothing. The caller must ensure that
/// nothing writes to the run any more.
pub(crate) fn delete_run_rows(
    store: &Store,
    record: &RunRecord,
    note: AuditNote,
    time_ms: u64,
) -> Result<(), StoreError> {
    let (id, quarantines) = (record.id.as_str(), store.quarantined()?);
    let transaction = store.database.begin_write()?;
    let tombstone = Tombstone::new(record, run_index::has_descendant(store, id)?);
    transaction.remove(RUNS, id)?;
    transaction.remove(RUN_FILES, id)?;
    let prefix = format!("{id}/");
    for key in quarantines.iter().filter(|key| key.starts_with(&prefix)) {
        transaction.remove(QUARANTINE, key.as_str())?;
    }
    transaction.remove(META, &super::csv_headers::key(id))?;
    super::code::delete_reports(&*transaction, id)?;
    for table in [EVENTS, METRICS, EVALUATIONS] {
        transaction.delete(table.id, (id, 0).into(), (id, u64::MAX).into())?;
    }
    super::event_causes::delete(&*transaction, id)?;
    super::summaries::delete(&*transaction, id)?;
    transaction.insert(DELETED, id, encode(&tombstone))?;
    transaction.insert(META, SWEEP_PENDING, 1)?;
    access::tables(&*transaction).note(note, time_ms)?;
    transaction.commit()
}

/// Returns whether vector files of a deleted run may still exist.
pub(crate) fn is_sweep_pending(store: &Store) -> Result<bool, StoreError> {
    Ok(store.database.begin_read()?.get(META, SWEEP_PENDING)?.is_some())
}

/// Records that the vector files of all deleted runs are gone.
pub(crate) fn finish_sweep(store: &Store) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    transaction.remove(META, SWEEP_PENDING)?;
    transaction.commit()
}

/// Returns the tombstone of a run, if the run was deleted.
pub(crate) fn tombstone(store: &Store, run: &str) -> Result<Option<Tombstone>, StoreError> {
    let reader = store.database.begin_read()?;
    reader.get(DELETED, run)?.map(|bytes| decode(run, &bytes)).transpose()
}

/// Returns the tombstones of all deleted runs.
pub(crate) fn tombstones(store: &Store) -> Result<Vec<Tombstone>, StoreError> {
    let reader = store.database.begin_read()?;
    let rows = reader.scan(DELETED, ..).map(|row| {
        let (run, bytes) = row?;
        decode(&run.name, &bytes)
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{
        MissingRounds, RoundsClaim, StoreSnapshot, StoredEvent, audit::AuditAction, detect_rollback,
        fixture::TestStore, tests::record,
    };
    use proto::event::RunEvent;

    fn delete(store: &Store, run: &RunRecord) {
        delete_run_rows(store, run, AuditNote::by_coordinator(AuditAction::Deleted, &run.id), 1).unwrap();
    }

    #[test]
    fn a_deletion_removes_the_rows_of_one_run_only() {
        let location = TestStore::new();
        let store = location.open();
        let event = [StoredEvent { sequence: 0, time_ms: 5, event: RunEvent::Paused {} }];
        let runs = [record("x-1", 1), record("x-10", 10)];
        for run in &runs {
            store.save(run, &event, None).unwrap();
        }
        delete(&store, &runs[0]);
        assert_eq!(store.runs().unwrap(), runs[1..]);
        assert_eq!(["x-1", "x-10"].map(|run| store.next_sequence(run).unwrap()), [0, 1]);
        assert!(is_sweep_pending(&store).unwrap());
        finish_sweep(&store).unwrap();
        assert!(!is_sweep_pending(&store).unwrap());
    }

    #[test]
    fn the_rounds_of_a_deleted_run_are_not_a_rollback_even_in_a_backup() {
        let folder = tempfile::tempdir().unwrap();
        let (original, backup) = (TestStore::new(), folder.path().join("backup"));
        let store = original.open();
        let run = RunRecord { round: 4, ..record("x-1", 1) };
        store.save(&run, &[], None).unwrap();
        delete(&store, &run);
        std::fs::create_dir(&backup).unwrap();
        StoreSnapshot::new(&store).unwrap().write(&backup.join("starling.redb"), 1).unwrap();
        for store in [store, Store::open(&backup).unwrap()] {
            let claim =
                |rounds| RoundsClaim { run: "x-1".into(), name: "x-1".into(), rounds, payments: None };
            assert_eq!(detect_rollback(&store, &claim(4)).unwrap(), None);
            let missing = detect_rollback(&store, &claim(5)).unwrap();
            assert_eq!(missing, Some(MissingRounds { known: Some(4), paid: false }));
        }
    }

    #[test]
    fn worker_names_are_kept_only_for_a_run_that_another_started_from() {
        let location = TestStore::new();
        let store = location.open();
        let [mut parent, mut child] = [record("x-1", 1), record("x-2", 2)];
        child.history.origin = Some(parent.id.clone());
        for run in [&mut parent, &mut child] {
            run.vectors.insert(algorithms::MODEL.into(), store.blobs().put_bytes(&[0; 16]).unwrap());
            store.save(run, &[], None).unwrap();
        }
        delete(&store, &child);
        delete(&store, &parent);
        let counts: Vec<_> = tombstones(&store).unwrap().iter().map(|run| run.contributors.len()).collect();
        assert_eq!(counts, [1, 0]);
    }
}
