//! Defers writes and uploads while a round is being committed.

use super::{Contribution, privacy_policy::forget_secrets};
use crate::{
    machine::UploadDecision,
    store::{RunRecord, StoredRunState},
};
use proto::v1::RunSignature;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// Marks the stored record as owned by a running commit. Only an operator's commands are written meanwhile.
#[derive(Debug, Default)]
pub(super) struct CommitLock {
    pub(super) is_taken: bool,
    /// Whether the record has to be written after the commit.
    pub(super) persist_due: bool,
    /// Updates of an asynchronous run that arrived during the commit.
    pub(super) held: Vec<HeldUpload>,
    pub(super) amendment: SharedAmendment,
}

#[derive(Debug)]
pub(super) struct HeldUpload {
    pub(super) upload: Contribution,
    pub(super) reply: oneshot::Sender<UploadDecision>,
}

/// The parts of a record that can change during a commit: an operator may pause, cancel or sign the run.
#[derive(Debug, Clone)]
pub(super) struct Amendment {
    state: StoredRunState,
    signature: Option<RunSignature>,
}

impl Amendment {
    pub(super) fn from_record(record: &RunRecord) -> Self {
        Self { state: record.state.clone(), signature: record.signature.clone() }
    }

    pub(super) fn apply(&self, record: &mut RunRecord) {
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
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Amendment>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
