//! Copies the database consistently while it is in use, by writing one read transaction to a new file.

use super::{
    EVENTS, META, METRICS, QUARANTINE, RUNS, RunRecord, Store, StoreError, access, decode, deletion,
    handle::CACHE_BYTES, incarnations, last_seen, ledger, reconciliation, rollback,
};
use proto::digest::Digest;
use redb::{Key, ReadTransaction, ReadableTable, TableDefinition, TableError, Value, WriteTransaction};
use std::{collections::BTreeSet, path::Path};

/// The key of the backup time, in milliseconds since 1970. Only backups have it.
pub(super) const COPIED: &str = "copied";

/// A consistent view of the store at one moment.
pub struct StoreSnapshot {
    transaction: ReadTransaction,
    /// The vectors that the snapshot's runs refer to.
    pub vectors: BTreeSet<Digest>,
    /// The number of runs in the snapshot.
    pub runs: usize,
}

impl std::fmt::Debug for StoreSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("runs", &self.runs).finish_non_exhaustive()
    }
}

/// Returns and clears the backup time, if the store is a backup that has not been opened before.
///
/// # Errors
/// Fails if the database does.
pub fn take_backup_time(store: &Store) -> Result<Option<u64>, StoreError> {
    let transaction = store.database.begin_write()?;
    let copied = transaction.open_table(META)?.remove(COPIED)?.map(|at| at.value());
    transaction.commit()?;
    Ok(copied)
}

impl StoreSnapshot {
    /// Takes a snapshot of the store.
    ///
    /// # Errors
    /// Fails if the database does.
    pub fn new(store: &Store) -> Result<Self, StoreError> {
        let transaction = store.database.begin_read()?;
        let mut vectors = BTreeSet::new();
        let mut runs = 0;
        for row in transaction.open_table(RUNS)?.iter()? {
            let (id, bytes) = row?;
            vectors.extend(decode::<RunRecord>(id.value(), bytes.value())?.digests());
            runs += 1;
        }
        Ok(Self { transaction, vectors, runs })
    }

    /// Writes the database to a new file.
    ///
    /// # Errors
    /// Fails if either database does.
    pub fn write(&self, file: &Path, now_ms: u64) -> Result<(), StoreError> {
        let target =
            redb::Database::builder().set_cache_size(CACHE_BYTES).create(file).map_err(redb::Error::from)?;
        let transaction = target.begin_write()?;
        let copying = TableCopier { from: &self.transaction, to: &transaction };
        copying.table(RUNS)?;
        copying.table(EVENTS)?;
        copying.table(METRICS)?;
        copying.table(super::evaluations::EVALUATIONS)?;
        copying.table(META)?;
        copying.table(QUARANTINE)?;
        access::copy(&copying)?;
        ledger::copy(&copying)?;
        last_seen::copy(&copying)?;
        rollback::copy(&copying)?;
        incarnations::copy(&copying)?;
        reconciliation::copy(&copying)?;
        deletion::copy(&copying)?;
        transaction.open_table(META)?.insert(COPIED, now_ms)?;
        transaction.commit()?;
        Ok(())
    }
}

/// The source and target transactions of a backup.
pub(super) struct TableCopier<'a> {
    from: &'a ReadTransaction,
    to: &'a WriteTransaction,
}

impl TableCopier<'_> {
    /// Copies a table if it exists.
    pub(super) fn table<K: Key + 'static, V: Value + 'static>(
        &self,
        definition: TableDefinition<'static, K, V>,
    ) -> Result<(), StoreError> {
        let source = match self.from.open_table(definition) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(()),
            opened => opened?,
        };
        let mut target = self.to.open_table(definition)?;
        for row in source.iter()? {
            let (key, value) = row?;
            target.insert(key.value(), value.value())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::audit::{AuditAction, AuditNote};

    #[test]
    fn a_backup_opens_and_reports_its_backup_time_once() {
        let folder = tempfile::tempdir().unwrap();
        let (source, copy) = (folder.path().join("a"), folder.path().join("b"));
        std::fs::create_dir(&copy).unwrap();
        let store = Store::open(&source).unwrap();
        store.set_quarantine("w", true).unwrap();
        store.access().note(AuditNote::by_coordinator(AuditAction::Released, "x"), 5).unwrap();
        let snapshot = StoreSnapshot::new(&store).unwrap();
        store.set_quarantine("later", true).unwrap();
        snapshot.write(&copy.join("starling.redb"), 7).unwrap();
        let copied = Store::open(&copy).unwrap();
        assert_eq!(copied.quarantined().unwrap(), BTreeSet::from(["w".to_owned()]));
        assert_eq!(copied.access().audit(0, 9).unwrap(), store.access().audit(0, 9).unwrap());
        assert_eq!([take_backup_time(&copied).unwrap(), take_backup_time(&copied).unwrap()], [Some(7), None]);
        assert_eq!(take_backup_time(&store).unwrap(), None);
    }
}
