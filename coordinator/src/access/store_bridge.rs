//! Temporary versions of the store's audited writes, until `store/audited.rs` replaces them. Releases, resets and
//! quarantines write their entry in a second transaction, and certificates are not stored.

use super::audit::AuditNote;
use crate::{
    Clock,
    store::{
        AccessStore, LedgerCharge, ReleaseOutcome, RunRecord, Store, StoreError, StoreSnapshot, StoredEvent,
    },
};
use std::os::fd::AsRawFd;

impl Store {
    pub(crate) fn audit(&self, note: AuditNote) -> Result<(), StoreError> {
        self.access().note(note, Clock::unix_ms())
    }
    pub(crate) fn save_audited(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        note: Option<AuditNote>,
    ) -> Result<(), StoreError> {
        match note {
            Some(note) => self.save_with_audit(record, events, note, Clock::unix_ms()),
            None => self.save(record, events, None),
        }
    }
    pub(crate) fn amend_run(
        &self,
        run: &str,
        change: impl FnOnce(&mut RunRecord),
        events: &[StoredEvent],
        note: AuditNote,
    ) -> Result<(), StoreError> {
        let Some(mut record) = self.runs()?.into_iter().find(|record| record.id == run) else {
            return Ok(());
        };
        change(&mut record);
        self.save_audited(&record, events, Some(note))
    }
    pub(crate) fn set_quarantine_audited(
        &self,
        worker: &str,
        on: bool,
        note: Option<AuditNote>,
    ) -> Result<(), StoreError> {
        note.map(|note| self.audit(note)).transpose()?;
        self.set_quarantine(worker, on)
    }
    pub(crate) fn release_audited(
        &self,
        record: &RunRecord,
        events: &[StoredEvent],
        metrics: Option<&mut proto::event::RoundMetrics>,
        payment: &LedgerCharge,
        note: Option<AuditNote>,
    ) -> Result<ReleaseOutcome, StoreError> {
        note.map(|note| self.audit(note)).transpose()?;
        self.release(record, events, metrics, payment)
    }
    pub(crate) fn reset_ledger_audited(
        &self,
        dataset: &str,
        reason: &str,
        note: Option<AuditNote>,
    ) -> Result<Option<u64>, StoreError> {
        note.map(|note| self.audit(note)).transpose()?;
        self.reset_ledger(dataset, reason)
    }
}
impl StoreSnapshot {
    pub(crate) fn write_to(&self, file: std::fs::File, now_ms: u64) -> Result<(), StoreError> {
        self.write(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(), now_ms)
    }
}
impl AccessStore<'_> {
    pub(crate) fn record_certificate(&self, _: &identity::Identity) -> Result<(), StoreError> {
        Ok(())
    }
    pub(crate) fn recorded_certificates(&self) -> Result<Vec<identity::Identity>, StoreError> {
        Ok(Vec::new())
    }
}
