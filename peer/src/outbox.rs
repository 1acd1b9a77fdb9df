//! Sends messages to other peers.
//!
//! Control messages are sent in order. For vectors, only the newest of each kind is sent, with retries. A
//! message may be lost, because the mixing state machine repeats unanswered messages. A repeated transfer
//! resumes from the bytes that already arrived.

use super::{
    log_limiter::LogLimiter,
    net::{ConnectionKind, PeerConnections},
    serve::SharedPeerState as About,
    wire_format::wire_words,
};
use bytes::Bytes;
use futures::{StreamExt, future, stream};
use gossip::machine::{Envelope, MessageBody, Payload};
use platform::sync::lock;
use proto::{
    chunk::chunks,
    digest::Digest,
    limits::{CALL, STALL},
    peers,
    v1::{self, hand_reply::Body as Reply, hand_request::Body as Hand},
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, Streaming};

/// Capacity of the queue of control messages for one peer.
const QUEUE: usize = 64;
/// Attempts to send a vector before leaving the retry to the state machine.
const TRIES: u32 = 6;
const PAUSE: Duration = Duration::from_millis(150);

/// Recent call results for a peer, which indicate whether it is reachable.
#[derive(Default)]
struct CallHistory {
    /// Time since which all calls have failed, if they have.
    silent_since: Option<Instant>,
    /// Start time of the last successful call.
    answered: Option<Instant>,
}

#[derive(Default)]
struct SilenceTracker(Mutex<CallHistory>);

impl SilenceTracker {
    fn lock(&self) -> MutexGuard<'_, CallHistory> {
        lock(&self.0)
    }

    /// Records the result of a call that started at `started`.
    fn record_call(&self, started: Instant, got_through: bool) {
        let mut calls = self.lock();
        if got_through {
            *calls = CallHistory { silent_since: None, answered: calls.answered.max(Some(started)) };
        } else {
            calls.silent_since = Some(calls.silent_since.map_or(started, |since| since.min(started)));
        }
    }
}

/// A failed attempt to send a vector.
#[derive(Debug)]
struct FailedAttempt {
    why: String,
    /// Whether the receiver had started accepting the vector when the attempt failed.
    is_halfway: bool,
}

impl FailedAttempt {
    /// Returns the time from which this failure shows the peer to be unreachable. An interrupted transfer
    /// counts only from its failure, because the receiver has usually just restarted.
    fn silent_since(&self, started: Instant, failed: Instant) -> Instant {
        if self.is_halfway { failed } else { started }
    }
}

impl From<String> for FailedAttempt {
    fn from(why: String) -> Self {
        Self { why, is_halfway: false }
    }
}

/// Returns whether the peer responded, even if only with a rejection.
fn answered(status: &Status) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded)
}

/// Queues and tasks for one peer.
struct PeerMailbox {
    silence: Arc<SilenceTracker>,
    address: watch::Sender<String>,
    small: mpsc::Sender<v1::TellRequest>,
    vectors: Arc<VectorQueue>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

/// Outgoing vectors for one peer. A link has at most one transfer and one answer at a time.
#[derive(Default)]
struct VectorQueue {
    waiting: Mutex<QueuedVectors>,
    bell: Notify,
}

#[derive(Default)]
struct QueuedVectors {
    /// The queued transfer and the queued answer, in that order.
    next: [Option<Envelope<f32>>; 2],
    /// The message that is being sent.
    doing: Option<MessageKey>,
}

/// Identifies a vector message: whether it is an answer, the sender's and receiver's incarnations, and its
/// sequence number.
type MessageKey = (bool, u64, u64, u64);

fn key(envelope: &Envelope<f32>) -> Option<MessageKey> {
    let (kind, seq) = match &envelope.body {
        MessageBody::Transfer(transfer) => (false, transfer.seq),
        MessageBody::Verdict { seq, .. } => (true, *seq),
        _ => return None,
    };
    Some((kind, envelope.from.incarnation, envelope.to.incarnation, seq))
}

/// The outgoing queues for all peers.
pub(crate) struct Outbox {
    net: PeerConnections,
    about: Arc<About>,
    boxes: BTreeMap<u64, PeerMailbox>,
    /// Bytes of vectors and push-sum weights that were delivered.
    sent: Arc<AtomicU64>,
    refusals: Arc<LogLimiter>,
}

impl Outbox {
    pub(crate) fn new(net: PeerConnections, about: &Arc<About>) -> Self {
        Self {
            net,
            about: Arc::clone(about),
            boxes: BTreeMap::new(),
            sent: Arc::default(),
            refusals: Arc::default(),
        }
    }

    /// Returns the bytes of vectors and push-sum weights delivered so far.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Sets or updates the address of a peer.
    pub(crate) fn set_address(&mut self, name: &str, address: &str) {
        let id = peers::peer_id(name);
        if let Some(known) = self.boxes.get(&id) {
            known.address.send_if_modified(|old| {
                let moved = old != address;
                if moved {
                    address.clone_into(old);
                }
                moved
            });
            return;
        }
        let (sender, place) = watch::channel(address.to_owned());
        let (small, queue) = mpsc::channel(QUEUE);
        let vectors = Arc::<VectorQueue>::default();
        let silence = Arc::<SilenceTracker>::default();
        let line = PeerLink {
            net: self.net.clone(),
            name: name.into(),
            place,
            about: Arc::clone(&self.about),
            silence: Arc::clone(&silence),
            refusals: Arc::clone(&self.refusals),
        };
        let sending = tell(line.clone(), queue);
        let handing = send_vectors(line, Arc::clone(&vectors), Arc::clone(&self.sent));
        let tasks = [tokio::spawn(sending), tokio::spawn(handing)].map(AbortOnDropHandle::new);
        self.boxes.insert(id, PeerMailbox { silence, address: sender, small, vectors, _tasks: tasks });
    }

    /// Returns how long calls to a peer have been failing.
    pub(crate) fn silence_duration(&self, id: u64) -> Duration {
        let since = self.boxes.get(&id).and_then(|mailbox| mailbox.silence.lock().silent_since);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the start time of the last call that a peer answered.
    pub(crate) fn last_answered(&self, id: u64) -> Option<Instant> {
        self.boxes.get(&id).and_then(|mailbox| mailbox.silence.lock().answered)
    }

    /// Sends a message from the mixing state machine.
    pub(crate) fn send(&self, envelope: Envelope<f32>) {
        let Some(mailbox) = self.boxes.get(&envelope.to.id) else { return };
        let (message, payload) = peers::write(&envelope);
        match (payload, key(&envelope)) {
            (Some(_), Some(key)) => {
                let mut waiting = lock(&mailbox.vectors.waiting);
                if waiting.doing != Some(key) {
                    waiting.next[usize::from(key.0)] = Some(envelope);
                    mailbox.vectors.bell.notify_one();
                }
            }
            _ => self.send_control(envelope.to.id, v1::tell_request::Body::Message(message)),
        }
    }

    /// Queues a control message.
    pub(crate) fn send_control(&self, to: u64, body: v1::tell_request::Body) {
        if let Some(mailbox) = self.boxes.get(&to) {
            // A full queue means that the peer is unreachable. Dropped messages are repeated later.
            let run = self.about.run.to_vec();
            let _ = mailbox.small.try_send(v1::TellRequest { run, body: Some(body) });
        }
    }
}

async fn tell(line: PeerLink, mut queue: mpsc::Receiver<v1::TellRequest>) {
    while let Some(request) = queue.recv().await {
        let address = line.place.borrow().clone();
        let Ok(mut client) = line.net.connect(Some(&line.name), &address, ConnectionKind::Small) else {
            continue;
        };
        let started = Instant::now();
        let reply = timeout(CALL, client.tell(request)).await;
        line.silence
            .record_call(started, matches!(&reply, Ok(reply) if reply.as_ref().err().is_none_or(answered)));
        match reply {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => {
                if status.code() == Code::Unauthenticated {
                    line.refusals.log(&line.name, status.message());
                }
                tracing::debug!(address, code = ?status.code(), why = status.message(), "a control message was not delivered");
                sleep(PAUSE).await;
            }
            Err(_) => tracing::debug!(address, "a control message timed out"),
        }
    }
}

#[derive(Clone)]
struct PeerLink {
    net: PeerConnections,
    name: Arc<str>,
    place: watch::Receiver<String>,
    about: Arc<About>,
    silence: Arc<SilenceTracker>,
    refusals: Arc<LogLimiter>,
}

async fn send_vectors(line: PeerLink, vectors: Arc<VectorQueue>, sent: Arc<AtomicU64>) {
    loop {
        vectors.bell.notified().await;
        while let Some((envelope, key)) = take(&vectors) {
            for attempt in 0..TRIES {
                let started = Instant::now();
                match try_send_vector(&line, &envelope).await {
                    Ok(bytes) => {
                        line.silence.record_call(started, true);
                        sent.fetch_add(bytes, Ordering::Relaxed);
                        break;
                    }
                    Err(failed) => {
                        line.silence.record_call(failed.silent_since(started, Instant::now()), false);
                        tracing::debug!(
                            to = envelope.to.id,
                            seq = key.3,
                            why = failed.why,
                            "a vector was not delivered"
                        );
                        let newer = {
                            let waiting = lock(&vectors.waiting);
                            waiting.next[usize::from(key.0)].is_some()
                        };
                        if newer {
                            break;
                        }
                        sleep(PAUSE * (1 << attempt)).await;
                    }
                }
            }
            lock(&vectors.waiting).doing = None;
        }
    }
}

fn take(vectors: &VectorQueue) -> Option<(Envelope<f32>, MessageKey)> {
    let mut waiting = lock(&vectors.waiting);
    // Send answers first, because the other peer is waiting for them.
    let envelope = waiting.next[1].take().or_else(|| waiting.next[0].take())?;
    let key = key(&envelope)?;
    waiting.doing = Some(key);
    Some((envelope, key))
}

/// A vector's bytes, shared with the state machine's transfer ledger without copying.
struct PayloadBytes(Payload<f32>);

impl AsRef<[u8]> for PayloadBytes {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(wire_words(&self.0))
    }
}

/// Makes one attempt to send a vector. Returns the message's size in bytes, or 0 if the receiver already had
/// it.
async fn try_send_vector(line: &PeerLink, envelope: &Envelope<f32>) -> Result<u64, FailedAttempt> {
    let (message, payload) = peers::write(envelope);
    let Some(payload) = payload else { return Ok(0) };
    let mass = match &message.body {
        Some(v1::peer_message::Body::Transfer(v1::PeerTransfer { content, .. })) => {
            matches!(content, Some(v1::peer_transfer::Content::Mass(_)))
        }
        _ => false,
    };
    let length = wire_words(&payload).len() as u64;
    let digest = match payload.words() {
        Some(_) => Digest::hash_vector(wire_words(&payload)),
        None => line.about.digests.get_or_compute(&payload.vector().shared()),
    };
    let bytes = length * 4 + if mass { 8 } else { 0 };
    let header = v1::HandHeader {
        run: line.about.run.to_vec(),
        message: Some(message),
        length,
        digest: digest.0.to_vec(),
    };
    let (start, started) = oneshot::channel();
    let parts = vec![Bytes::from_owner(PayloadBytes(payload))];
    let vector =
        stream::once(started).filter_map(|offset| future::ready(offset.ok())).flat_map(move |offset| {
            stream::iter(
                chunks(parts.clone(), offset).map(|chunk| v1::HandRequest { body: Some(Hand::Chunk(chunk)) }),
            )
        });
    let first = stream::iter([v1::HandRequest { body: Some(Hand::Header(header)) }]);
    let address = line.place.borrow().clone();
    let client = line.net.connect(Some(&line.name), &address, ConnectionKind::Vectors);
    let mut client = client.map_err(|error| error.to_string())?;
    let call = timeout(CALL, client.hand(first.chain(vector))).await.map_err(|_| "no answer".to_owned())?;
    let mut replies = call.map_err(|status| describe_status(&status))?.into_inner();
    let mut start = Some(start);
    loop {
        let reply = next_reply(&mut replies).await;
        match reply.map_err(|why| FailedAttempt { why, is_halfway: start.is_none() })? {
            Reply::Ready(ready) => {
                let start = start.take().ok_or_else(|| "asked twice to start".to_owned())?;
                start.send(ready.offset).map_err(|_| "the connection closed".to_owned())?;
            }
            // If the receiver had the vector before any byte was sent, do not count it again.
            Reply::Taken(_) => return Ok(if start.is_some() { 0 } else { bytes }),
        }
    }
}

async fn next_reply(replies: &mut Streaming<v1::HandReply>) -> Result<Reply, String> {
    // Use a long timeout, because the reply only comes after the whole vector has crossed a possibly slow
    // link.
    let reply = timeout(STALL * 6, replies.message()).await.map_err(|_| "the transfer stalled".to_owned())?;
    let reply = reply.map_err(|status| describe_status(&status))?;
    reply.and_then(|reply| reply.body).ok_or_else(|| "closed without a receipt".to_owned())
}

fn describe_status(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_long_transfer_does_not_count_as_silence() {
        let started = Instant::now();
        let failed = started + STALL;
        let silent_since = |is_halfway| {
            let silence = SilenceTracker::default();
            let tried = FailedAttempt { why: "cut".into(), is_halfway };
            silence.record_call(tried.silent_since(started, failed), false);
            silence.lock().silent_since
        };
        assert_eq!([true, false].map(silent_since), [Some(failed), Some(started)]);
    }
}
