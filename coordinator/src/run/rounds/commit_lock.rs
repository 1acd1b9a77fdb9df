//! Defers writes and uploads while a round is being committed.

use crate::{
    aggregation::{aggregator::Contribution, privacy_policy::forget_secrets},
    machine::UploadDecision,
    store::{RunRecord, StoredRunState},
};
use platform::sync::lock;
use proto::v1::RunSignature;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Marks the stored record as owned by a running commit. Only an operator's commands are written meanwhile.
#[derive(Debug, Default)]
pub(crate) struct CommitLock {
    pub(crate) is_taken: bool,
    /// Whether the record has to be written after the commit.
    pub(super) persist_due: bool,
    /// Updates of an asynchronous run that arrived during the commit.
    pub(crate) held: Vec<HeldUpload>,
    pub(crate) amendment: SharedAmendment,
}

#[derive(Debug)]
pub(crate) struct HeldUpload {
    pub(crate) upload: Contribution,
    pub(crate) reply: oneshot::Sender<UploadDecision>,
}

/// The parts of a record that can change during a commit: an operator may pause, cancel or sign the run.
#[derive(Debug, Clone)]
pub(crate) struct Amendment {
    state: StoredRunState,
    signature: Option<RunSignature>,
}

impl Amendment {
    pub(crate) fn from_record(record: &RunRecord) -> Self {
        Self { state: record.state.clone(), signature: record.signature.clone() }
    }

    pub(crate) fn apply(&self, record: &mut RunRecord) {
        record.state.clone_from(&self.state);
        record.signature.clone_from(&self.signature);
        if record.has_ended() {
            forget_secrets(record);
            record.end_secure_run();
        }
    }
}

/// The amendment that is already durable, which the commit must not undo. Both writers hold the lock while they write.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedAmendment(Arc<Mutex<Option<Amendment>>>);

impl SharedAmendment {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<Amendment>> {
        lock(&self.0)
    }
}
