//! Resumable vector transfers: downloads by digest, and uploads that the coordinator accepts or rejects.
//!
//! An attempt times out when no bytes have moved for a while, and there is no limit on the total time. The
//! transfer then waits for a session and retries with backoff. It never abandons the work itself, because
//! only the coordinator knows whether the work is obsolete. Cancelling the job drops the transfer.

mod cache;
pub(crate) mod channel;
mod download;
mod fetch;
pub(crate) mod hints;
mod upload;

pub use cache::VectorCache;
pub(crate) use download::download;
pub use fetch::fetch;
pub(crate) use upload::upload_bytes;
pub use upload::{UploadOutcome, VectorUpload, upload};

use crate::session::backoff;
use channel::VectorClient;
use proto::{digest::Digest, v1::WorkerMessage};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Status};

/// The handles that transfers use while a session is up.
#[derive(Debug, Clone)]
pub struct LiveSession {
    /// Client for vectors. It has its own connection, so that a full flow-control window never delays a
    /// heartbeat.
    pub vectors: VectorClient,
    /// Queue for outgoing session messages. It follows the current protocol, since only this crate can open a session.
    pub out: mpsc::Sender<WorkerMessage>,
}

/// Watches the current session, which the driver keeps up to date.
#[derive(Debug, Clone)]
pub struct SessionWatch(pub watch::Receiver<Option<LiveSession>>);

/// Error returned when the driver has stopped and no further session will start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the worker is stopping")]
pub struct WorkerStopping;

impl SessionWatch {
    /// Waits until a session is up. The session state machine keeps reconnecting, so this only fails on
    /// shutdown.
    pub async fn live(&mut self) -> Result<LiveSession, WorkerStopping> {
        let live = self.0.wait_for(Option::is_some).await.map_err(|_| WorkerStopping)?;
        live.clone().ok_or(WorkerStopping)
    }

    /// Returns whether a vector has already arrived in the session, ahead of its job.
    pub(crate) fn has_inline(&self, digest: Digest) -> bool {
        self.0.borrow().as_ref().is_some_and(|live| live.vectors.hints.has_vector(&digest.0))
    }

    /// Completes when the session returned by the last call to `live` ends.
    async fn session_ended(&mut self) {
        let _ = self.0.changed().await;
    }
}

/// Reason why a transfer failed permanently.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The coordinator rejected the request, and retrying would not help.
    #[error("the coordinator refuses: {0}")]
    Refused(String),
    /// The downloaded bytes repeatedly failed to match their digest.
    #[error("{0}")]
    Damaged(String),
    /// The worker is stopping.
    #[error(transparent)]
    Stopping(#[from] WorkerStopping),
}

/// Reason why one transfer attempt failed.
#[derive(Debug)]
enum AttemptError {
    /// The failure is transient.
    Again(String),
    /// The failure is permanent.
    Refused(String),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        let text = format!("{:?}: {}", status.code(), status.message());
        match status.code() {
            Code::NotFound
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented => Self::Refused(text),
            _ => Self::Again(text),
        }
    }
}

/// Retry backoff that grows with each attempt that makes no progress.
#[derive(Debug)]
struct TransferBackoff {
    key: u64,
    tries: u64,
    attempt: u32,
    moved: u64,
}

impl TransferBackoff {
    fn new(key: u64) -> Self {
        Self { key, tries: 0, attempt: 0, moved: 0 }
    }

    /// Returns the delay after an attempt that reached byte offset `moved`.
    fn next_delay(&mut self, moved: u64) -> Duration {
        if moved > self.moved {
            (self.moved, self.attempt) = (moved, 0);
        }
        let pause = backoff::delay(self.key, self.tries, self.attempt);
        self.tries += 1;
        self.attempt = self.attempt.saturating_add(1);
        pause
    }
}

#[cfg(test)]
mod tests;
