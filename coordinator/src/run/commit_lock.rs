//! What waits while a round is being committed.

use super::Contribution;
use crate::machine::Decision;
use tokio::sync::oneshot;

/// The record on disk belongs to the commit job while it runs: what else would be written waits for its end.
#[derive(Debug, Default)]
pub(super) struct CommitLock {
    pub(super) is_taken: bool,
    /// Whether the record has to be written after the commit.
    pub(super) persist_due: bool,
    /// Updates that came during a commit, in a run without rounds.
    pub(super) held: Vec<HeldUpload>,
}

#[derive(Debug)]
pub(super) struct HeldUpload {
    pub(super) upload: Contribution,
    pub(super) reply: oneshot::Sender<Decision>,
}
