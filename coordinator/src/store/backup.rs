//! Copies the database consistently while it is in use, by writing one read transaction to a new file.

use super::{
    META, RUNS, Store, StoreError,
    backend::{ALL_KEYS, Query, Reader},
    embedded::put,
    handle::CACHE_BYTES,
    tables::{ALL_TABLES, RowValue},
    unloadable::decode_run,
};
use proto::digest::Digest;
use std::{collections::BTreeSet, fs::File, path::Path};

/// The key of the backup time, in milliseconds since 1970. Only backups have it.
pub(super) const COPIED: &str = "copied";

/// A consistent view of the store at one moment.
pub struct StoreSnapshot {
    transaction: Box<dyn Reader + Send + Sync>,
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
    let copied = transaction.get(META, COPIED)?;
    transaction.remove(META, COPIED)?;
    transaction.commit()?;
    Ok(copied)
}

impl StoreSnapshot {
    /// Takes a snapshot of the store.
    ///
    /// # Errors
    /// Fails if the database does.
    pub fn new(store: &Store) -> Result<Self, StoreError> {
        let transaction = store.database.begin_snapshot()?;
        let mut vectors = BTreeSet::new();
        let mut runs = 0;
        for row in transaction.scan(RUNS, ..) {
            let (id, bytes) = row?;
            let run = decode_run(&*transaction, &id.name, &bytes)?;
            // Not every digest in an undecodable record names a vector.
            let is_vector =
                |digest: &Digest| !run.is_placeholder() || !matches!(store.blobs().reader(*digest), Ok(None));
            vectors.extend(run.digests().into_iter().filter(is_vector));
            runs += 1;
        }
        Ok(Self { transaction, vectors, runs })
    }

    /// Writes the database to a new file.
    ///
    /// # Errors
    /// Fails if either database does.
    pub fn write(&self, file: &Path, now_ms: u64) -> Result<(), StoreError> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(file);
        self.write_to(file.map_err(redb::Error::Io)?, now_ms)
    }

    /// Writes the database to an empty file that is open for reading and writing.
    pub(crate) fn write_to(&self, file: File, now_ms: u64) -> Result<(), StoreError> {
        let target = redb::Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(redb::backends::FileBackend::new(file))
            .map_err(redb::Error::from)?;
        let transaction = target.begin_write()?;
        for table in ALL_TABLES {
            self.transaction
                .scan_encoded(*table, ALL_KEYS)
                .try_for_each(|row| put(&transaction, *table, &row?))?;
        }
        put(&transaction, META.id, &(COPIED.into(), now_ms.into_bytes()))?;
        Ok(transaction.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{
        audit::{AuditAction, AuditNote},
        fixture::TestStore,
    };

    #[test]
    fn a_backup_opens_and_reports_its_backup_time_once() {
        let folder = tempfile::tempdir().unwrap();
        let (source, copy) = (TestStore::new(), folder.path().join("b"));
        std::fs::create_dir(&copy).unwrap();
        let store = source.open();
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
