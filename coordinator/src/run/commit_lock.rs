//! Defers writes and uploads while a round is being committed.

use super::Contribution;
use crate::machine::UploadDecision;
use tokio::sync::oneshot;

/// Marks the stored record as owned by a running commit. Other writes wait until the commit ends.
#[derive(Debug, Default)]
pub(super) struct CommitLock {
    pub(super) is_taken: bool,
    /// Whether the record has to be written after the commit.
    pub(super) persist_due: bool,
    /// Updates of an asynchronous run that arrived during the commit.
    pub(super) held: Vec<HeldUpload>,
}

#[derive(Debug)]
pub(super) struct HeldUpload {
    pub(super) upload: Contribution,
    pub(super) reply: oneshot::Sender<UploadDecision>,
}
