//! Changes that commit in one transaction with their audit entry.

use super::{
    RunRecord, Store, StoreError, StoredEvent, access,
    audit::{AuditAction, AuditNote},
    backend::{Query, Writer},
    backup::COPIED,
    decode, encode, log_rows,
    tables::{META, QUARANTINE, RUNS},
};
use crate::Clock;

/// Appends `note`, if there is one, to the audit log.
pub(super) fn append_note(transaction: &dyn Writer, note: Option<AuditNote>) -> Result<(), StoreError> {
    note.map_or(Ok(()), |note| access::tables(transaction).note(note, Clock::unix_ms()))
}

/// Prepares the store for a daemon, and records its start. Returns the backup's date if this start restores one.
pub(crate) fn begin_serving(store: &Store) -> Result<Option<String>, StoreError> {
    store.database.enable_reserve();
    let transaction = store.database.begin_write()?;
    let made = transaction.get(META, COPIED)?.map(|at| page::table::instant(at / 1000));
    transaction.remove(META, COPIED)?;
    let started = AuditNote::by_coordinator(AuditAction::Started, proto::build_info::version());
    let restored = |made| AuditNote::by_coordinator(AuditAction::Restored, format!("backup of {made}"));
    append_note(&*transaction, Some(started))?;
    append_note(&*transaction, made.as_ref().map(restored))?;
    transaction.commit()?;
    Ok(made)
}

/// Durably records an action that changes nothing else. Only a backup may use the last of a full disk's reserve,
/// because the other actions can be repeated without limit.
pub(crate) fn audit(store: &Store, note: AuditNote) -> Result<(), StoreError> {
    if note.action != AuditAction::BackedUp {
        store.database.check_headroom()?;
    }
    store.access().note(note, Clock::unix_ms())
}

/// Durably writes a run's record and new events.
pub(crate) fn save_audited(
    store: &Store,
    record: &RunRecord,
    events: &[StoredEvent],
    note: Option<AuditNote>,
) -> Result<(), StoreError> {
    store.save_with(record, events, None, |transaction| append_note(transaction, note))
}

/// Changes the stored record of a run, whichever round it has reached.
pub(crate) fn amend_run(
    store: &Store,
    run: &str,
    change: impl FnOnce(&mut RunRecord),
    events: &[StoredEvent],
    note: AuditNote,
) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    let mut record = decode(run, &transaction.get(RUNS, run)?.unwrap_or_default())?;
    change(&mut record);
    transaction.insert(RUNS, run, encode(&record))?;
    log_rows(run, events, None).try_for_each(|(table, row)| transaction.put(table, row))?;
    append_note(&*transaction, Some(note))?;
    transaction.commit()
}

/// Puts a worker into quarantine or releases it.
pub(crate) fn set_quarantine_audited(
    store: &Store,
    worker: &str,
    on: bool,
    note: Option<AuditNote>,
) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    if on {
        transaction.insert(QUARANTINE, worker, 1)?;
    } else {
        transaction.remove(QUARANTINE, worker)?;
    }
    append_note(&*transaction, note)?;
    transaction.commit()
}
