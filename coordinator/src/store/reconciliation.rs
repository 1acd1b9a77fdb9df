//! Detects that a data directory is a copy, and stores what its privacy ledgers still wait for.

use super::{
    DATABASE, META, Store, StoreError, access,
    backup::{COPIED, TableCopier},
    decode, encode,
};
use crate::{Clock, access::audit::AuditNote, reconciliation::PendingReports};
use redb::{ReadableTable, TableDefinition};
use std::{os::unix::fs::MetadataExt, time::UNIX_EPOCH};

const PENDING: TableDefinition<(), &[u8]> = TableDefinition::new("reconciliation");
/// The key of the database file's [`file_identity`] when it was last opened.
const FILE_IDENTITY: &str = "file";

/// What a data directory knows about its origin when the coordinator starts.
pub(crate) struct StoreOrigin {
    /// How the directory was recognised as a copy, if it is one that has not been opened before.
    pub(crate) copy: Option<&'static str>,
    /// A reconciliation that was in progress.
    pub(crate) pending: Option<PendingReports>,
    /// The highest run number that was allocated.
    pub(crate) last_run: u64,
}

pub(super) fn copy(copying: &TableCopier<'_>) -> Result<(), StoreError> {
    copying.table(PENDING)
}

/// Returns a number that a rename preserves and a copy does not. It prefers the creation time, because inode numbers are
/// reused, and some network file systems change them with each mount.
fn file_identity(store: &Store) -> Result<u64, StoreError> {
    let metadata = std::fs::metadata(store.folder.join(DATABASE))
        .map_err(|error| StoreError::Directory { path: store.folder.clone(), detail: error.to_string() })?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(created.filter(|time| !time.is_zero()).map_or(metadata.ino(), |time| time.as_nanos() as u64))
}

/// Reads the origin of the directory. Call before [`super::take_backup_time`].
pub(crate) fn read_origin(store: &Store) -> Result<StoreOrigin, StoreError> {
    // A read transaction cannot open a table that an earlier release did not create. This one is never committed.
    let transaction = store.database.begin_write()?;
    let (meta, pending) = (transaction.open_table(META)?, transaction.open_table(PENDING)?);
    let identity = file_identity(store)?;
    let copy = if meta.get(COPIED)?.is_some() {
        Some("a backup was restored")
    } else {
        meta.get(FILE_IDENTITY)?
            .filter(|known| known.value() != identity)
            .map(|_| "the data directory was copied")
    };
    let pending = pending.get(())?.map(|bytes| decode("reconciliation", bytes.value())).transpose()?;
    let last_run = meta.get("run")?.map_or(0, |number| number.value());
    Ok(StoreOrigin { copy, pending, last_run })
}

/// Writes the state of reconciliation and its audit entry in one transaction, and marks the directory as opened.
pub(crate) fn save_reconciliation(
    store: &Store,
    pending: Option<&PendingReports>,
    note: Option<AuditNote>,
) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    transaction.open_table(META)?.insert(FILE_IDENTITY, file_identity(store)?)?;
    if let Some(pending) = pending {
        transaction.open_table(PENDING)?.insert((), encode(pending).as_slice())?;
    } else {
        transaction.open_table(PENDING)?.remove(())?;
    }
    if let Some(note) = note {
        access::tables(&transaction)?.note(note, Clock::unix_ms())?;
    }
    Ok(transaction.commit()?)
}
