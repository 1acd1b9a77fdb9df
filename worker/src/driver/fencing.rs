//! Ends a session with a former leader before any of its messages, such as a request to unmask, has an effect.

use identity::EpochFence;
use proto::v1::{CoordinatorMessage, Welcome, coordinator_message::Body};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::task::spawn_blocking;

/// Checks the first message of each session.
pub(super) struct LeaderFence {
    epochs: EpochFence,
    has_lease: AtomicBool,
}

impl LeaderFence {
    pub(super) fn new(state_dir: &Path) -> Arc<Self> {
        Arc::new(Self { epochs: EpochFence::new(state_dir), has_lease: AtomicBool::new(false) })
    }

    /// Returns whether the last accepted coordinator holds a lease, and so may have standbys.
    pub(super) fn has_lease(&self) -> bool {
        self.has_lease.load(Ordering::Relaxed)
    }

    /// Checks a message that arrives during the handshake. Returns whether it completes the handshake, or the reason
    /// to end the session.
    pub(super) async fn admit(self: &Arc<Self>, message: &CoordinatorMessage) -> Result<bool, String> {
        let (history, epoch) = match message.body {
            Some(Body::Welcome(Welcome { history, epoch, .. })) => (history, epoch),
            Some(Body::Refusal(_)) => return Ok(false),
            _ => return Err("the coordinator sent a message before completing the handshake".to_owned()),
        };
        if epoch > 0 {
            let fence = Arc::clone(self);
            let admitted = spawn_blocking(move || fence.epochs.admit(history, epoch)).await;
            admitted.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        self.has_lease.store(epoch > 0, Ordering::Relaxed);
        Ok(true)
    }
}
