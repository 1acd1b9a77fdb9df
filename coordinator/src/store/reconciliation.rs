//! Detects that a data directory is a copy, and stores what its privacy ledgers still wait for.

use super::{
    META, Store, StoreError, access, audit::AuditNote, backend::Query, backup::COPIED, decode, encode,
    reconciler::PendingReports, tables::RECONCILIATION,
};
use crate::Clock;

/// The key of the database's identity when it was last opened.
pub(super) const FILE_IDENTITY: &str = "file";
/// The key that is present from the detection of a database rollback until its reconciliation has started.
pub(super) const ROLLED_BACK: &str = "rolled-back";

/// What a data directory knows about its origin when the coordinator starts.
pub(crate) struct StoreOrigin {
    /// How the directory was recognised as a copy, if it is one that has not been opened before.
    pub(crate) copy: Option<&'static str>,
    /// A reconciliation that was in progress.
    pub(crate) pending: Option<PendingReports>,
    /// The highest run number that was allocated.
    pub(crate) last_run: u64,
}

/// Reads the origin of the directory. Call before [`super::take_backup_time`].
pub(crate) fn read_origin(store: &Store) -> Result<StoreOrigin, StoreError> {
    let reader = store.database.begin_read()?;
    let identity = store.database.identity()?;
    let copy = if reader.get(META, COPIED)?.is_some() {
        Some("a backup was restored")
    } else if reader.get(META, ROLLED_BACK)?.is_some() {
        Some("the database has lost commits")
    } else {
        reader
            .get(META, FILE_IDENTITY)?
            .filter(|known| *known != identity)
            .map(|_| "the data directory was copied")
    };
    let pending =
        reader.get(RECONCILIATION, ())?.map(|bytes| decode("reconciliation", &bytes)).transpose()?;
    let last_run = reader.get(META, "run")?.unwrap_or(0);
    Ok(StoreOrigin { copy, pending, last_run })
}

/// Writes the state of reconciliation and its audit entry in one transaction, and marks the directory as opened.
pub(crate) fn save_reconciliation(
    store: &Store,
    pending: Option<&PendingReports>,
    note: Option<AuditNote>,
) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    transaction.insert(META, FILE_IDENTITY, store.database.identity()?)?;
    transaction.remove(META, ROLLED_BACK)?;
    if let Some(pending) = pending {
        transaction.insert(RECONCILIATION, (), encode(pending))?;
    } else {
        transaction.remove(RECONCILIATION, ())?;
    }
    if let Some(note) = note {
        access::tables(&*transaction).note(note, Clock::unix_ms())?;
    }
    transaction.commit()
}
