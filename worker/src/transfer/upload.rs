//! Resumable uploads. The worker sends a header, then the payload from the offset that the coordinator
//! requests, and receives a verdict. A small payload follows the header at once, if the coordinator has allowed that.
//!
//! Chunks are sliced from the vectors as HTTP/2 requests them, without copying or queueing. An interrupted
//! upload is retried. The verdict is final, and the same bytes always get the same verdict.

use super::{AttemptError, LiveSession, SessionWatch, TransferBackoff, TransferError};
use algorithms::{Vectors, seed};
use bytes::Bytes;
use futures::{StreamExt, future, stream};
use proto::{
    chunk::{TransferChecks, bytes_of, chunks_with},
    v1::{
        Outcome, RejectReason, UploadHeader, UploadReply, UploadRequest, upload_reply::Body as Reply,
        upload_request::Body,
    },
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tonic::Streaming;

/// Time that an upload may wait to start, because its round may not be open yet.
/// The session detects a dead coordinator separately.
const QUEUE_TIMEOUT: Duration = Duration::from_mins(10);

/// Time allowed for a slow link to drain the HTTP/2 and kernel buffers, which can hold over a megabyte.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(2);

/// Header and vectors of an upload.
#[derive(Debug, Clone)]
pub struct VectorUpload {
    /// Header that describes the payload.
    pub header: UploadHeader,
    /// The payload, in name order.
    pub vectors: Vectors,
}

/// The coordinator's decision on an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadOutcome {
    /// The update was accepted. It becomes durable when the round is committed.
    Counted {
        /// Whether the same update had already been accepted.
        again: bool,
    },
    /// The update was rejected.
    Rejected {
        /// Reason for the rejection.
        reason: RejectReason,
        /// Human-readable explanation.
        detail: String,
    },
}

/// Uploads an update, retrying until the coordinator returns a verdict. Calls `report` with the bytes sent.
///
/// # Errors
/// Fails if the coordinator rejects the call itself.
pub async fn upload(
    line: &mut SessionWatch,
    offer: &VectorUpload,
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<UploadOutcome, TransferError> {
    let parts: Vec<Bytes> = offer.vectors.values().map(bytes_of).collect();
    upload_bytes(line, &offer.header, &parts, report).await
}

/// Uploads like [`upload`], with the payload given as a sequence of byte slices.
///
/// # Errors
/// Fails if the coordinator rejects the call itself.
pub(crate) async fn upload_bytes(
    line: &mut SessionWatch,
    header: &UploadHeader,
    parts: &[Bytes],
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<UploadOutcome, TransferError> {
    let mut retry_policy = TransferBackoff::new(seed::hash_name(&header.worker));
    loop {
        let live = line.live().await?;
        let sent = Arc::new(AtomicU64::new(0));
        let tried = tokio::select! {
            biased;
            tried = attempt(live, header, parts, &sent, report) => tried,
            () = line.session_ended() => Err(AttemptError::Again("the session was lost".into())),
        };
        match tried {
            Ok(verdict) => return Ok(verdict),
            Err(AttemptError::Refused(why)) => return Err(TransferError::Refused(why)),
            Err(AttemptError::Again(why)) => {
                let sent = sent.load(Ordering::Relaxed);
                tracing::warn!(run = header.run, sent, why, "upload interrupted, retrying");
                sleep(retry_policy.next_delay(sent)).await;
            }
        }
    }
}

async fn attempt(
    mut live: LiveSession,
    header: &UploadHeader,
    parts: &[Bytes],
    sent: &Arc<AtomicU64>,
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<UploadOutcome, AttemptError> {
    let (start, started) = oneshot::channel();
    let mut start = Some(start);
    let bytes = parts.iter().map(|part| part.len() as u64).sum();
    let is_early = header.model.is_none() && live.vectors.hints.take_early_upload(&header.run, bytes);
    if let Some(start) = start.take_if(|_| is_early) {
        // The receiver is still in this function.
        let _ = start.send((0, TransferChecks::All));
    }
    let parts = parts.to_vec();
    let counter = Arc::clone(sent);
    let payload = stream::once(started).filter_map(|start| future::ready(start.ok())).flat_map(
        move |(offset, checks)| {
            let counter = Arc::clone(&counter);
            counter.store(offset, Ordering::Relaxed);
            stream::iter(chunks_with(parts.clone(), offset, checks).map(move |chunk| {
                counter.store(chunk.offset + chunk.data.len() as u64, Ordering::Relaxed);
                UploadRequest { body: Some(Body::Chunk(chunk)) }
            }))
        },
    );
    let offered = if header.model.is_some() { TransferChecks::All } else { TransferChecks::Digest };
    let header = UploadRequest { body: Some(Body::Header(header.clone())) };
    let requests = stream::iter([header]).chain(payload);
    let (mut replies, checks) = timeout(QUEUE_TIMEOUT, live.vectors.upload(offered, requests))
        .await
        .map_err(|_| stalled(QUEUE_TIMEOUT))??;
    let mut is_ready = false;
    loop {
        let retry_policy = if is_ready { DRAIN_TIMEOUT } else { QUEUE_TIMEOUT };
        match reply(&mut replies, retry_policy, sent, report).await?.body {
            Some(Reply::Ready(_)) if is_ready => {
                return Err(AttemptError::Again("asked twice to start".into()));
            }
            Some(Reply::Ready(ready)) => {
                is_ready = true;
                if start.take().is_some_and(|start| start.send((ready.offset, checks)).is_err()) {
                    return Err(AttemptError::Again("the connection closed".into()));
                }
            }
            Some(Reply::Verdict(verdict)) => {
                return match verdict.outcome() {
                    Outcome::Applied => Ok(UploadOutcome::Counted { again: false }),
                    Outcome::Duplicate => Ok(UploadOutcome::Counted { again: true }),
                    Outcome::Rejected => {
                        Ok(UploadOutcome::Rejected { reason: verdict.reason(), detail: verdict.detail })
                    }
                    Outcome::Unspecified => Err(AttemptError::Again("a verdict without an outcome".into())),
                };
            }
            None => {}
        }
    }
}

/// Waits for the next reply, and times out if no bytes are sent for `retry_policy`.
async fn reply(
    replies: &mut Streaming<UploadReply>,
    retry_policy: Duration,
    sent: &AtomicU64,
    report: &mut (dyn FnMut(u64) + Send),
) -> Result<UploadReply, AttemptError> {
    /// Interval between progress checks.
    const POLL_INTERVAL: Duration = Duration::from_millis(250);
    let mut seen = sent.load(Ordering::Relaxed);
    let mut still = Duration::ZERO;
    loop {
        if let Ok(reply) = timeout(POLL_INTERVAL, replies.message()).await {
            return reply?.ok_or_else(|| AttemptError::Again("closed without a verdict".into()));
        }
        let now = sent.load(Ordering::Relaxed);
        still = if now == seen { still + POLL_INTERVAL } else { Duration::ZERO };
        seen = now;
        report(now);
        if still >= retry_policy {
            return Err(stalled(retry_policy));
        }
    }
}

fn stalled(after: Duration) -> AttemptError {
    AttemptError::Again(format!("no data sent for {} s", after.as_secs()))
}
