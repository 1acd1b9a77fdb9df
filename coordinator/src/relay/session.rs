//! The upstream session that a relay opens for each of its workers. It ends together with the worker's
//! session.

use super::{
    Relay,
    connections::{SessionSlot, UpstreamConnections},
};
use crate::{access::check_behind_relay, fleet::Session};
use platform::sync::lock;
use proto::{
    limits,
    v1::{
        CoordinatorMessage, ErrorCode, Heartbeat, Hello, Welcome, WorkerMessage, coordinator_message::Body,
        worker_message::Body as WorkerBody,
    },
    version::{self, PROTOCOL_VERSION},
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

/// The timeout for the coordinator's reply to `Hello`. It is slightly shorter than the worker's timeout for
/// the relay.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// The sending side of a worker's upstream session.
#[derive(Debug)]
pub(super) struct Uplink {
    /// The number of the worker's session on the relay.
    number: u64,
    pub(super) out: mpsc::Sender<WorkerMessage>,
}

/// An upstream session that the coordinator has accepted.
pub(crate) struct UpstreamSession {
    out: mpsc::Sender<WorkerMessage>,
    messages: Streaming<CoordinatorMessage>,
    seat: SessionSlot,
    /// The id of the coordinator's history, to which its runs belong.
    pub(crate) history: u64,
    /// The id of the coordinator's current start.
    pub(crate) incarnation: u64,
    /// The epoch of the coordinator's lease, or 0 if it holds none.
    pub(crate) epoch: u64,
    /// The private runs that the coordinator knows the worker was charged for.
    pub(crate) charged_runs: std::collections::BTreeMap<String, String>,
}

/// A guard that keeps forwarding an upstream session until it is dropped.
pub(crate) struct RelayedSession {
    relay: Arc<Relay>,
    worker: String,
    number: u64,
    _task: AbortOnDropHandle<()>,
}

impl Drop for RelayedSession {
    fn drop(&mut self) {
        let mut uplinks = lock(&self.relay.uplinks);
        if uplinks.get(&self.worker).is_some_and(|uplink| uplink.number == self.number) {
            uplinks.remove(&self.worker);
        }
    }
}

/// Detects a suspended coordinator. Traffic on any connection counts, because heartbeats queue behind it on a slow link.
#[derive(Default)]
struct SilenceDetector {
    frames: u64,
    silent_for: Duration,
}

impl SilenceDetector {
    /// Records one heartbeat interval, and returns whether the coordinator has been silent for too long.
    fn tick(&mut self, connections: &UpstreamConnections) -> bool {
        let frames = connections.frames();
        let is_silent = std::mem::replace(&mut self.frames, frames) == frames;
        self.silent_for = if is_silent { self.silent_for + limits::HEARTBEAT } else { Duration::ZERO };
        self.silent_for >= limits::SILENCE
    }
}

impl Relay {
    /// Opens an upstream session on behalf of a worker that has sent `Hello` to this relay.
    pub(crate) async fn join(&self, hello: &Hello) -> Result<UpstreamSession, (ErrorCode, String)> {
        check_behind_relay(self.name.as_str(), &hello.worker).map_err(|why| (ErrorCode::Name, why))?;
        if hello.relay_protocol != 0 {
            let why = format!("`{}` is a relay, and cannot be the upstream of another relay", self.name);
            return Err((ErrorCode::Forbidden, why));
        }
        let hello = Hello { relay_protocol: PROTOCOL_VERSION, ..hello.clone() };
        let absent = |why: &str| {
            let text = format!("relay `{}` cannot reach the coordinator: {why}", self.name);
            (ErrorCode::Draining, text)
        };
        let connections = self.link.connections().map_err(|status| absent(status.message()))?;
        let (mut client, seat) = connections.session();
        let (out, queue) = mpsc::channel(limits::SESSION_QUEUE);
        let _ = out.try_send(WorkerMessage { body: Some(WorkerBody::Hello(hello)) });
        let greeting = async {
            let mut messages = client.session(ReceiverStream::new(queue)).await?.into_inner();
            let first = messages.message().await?.and_then(|message| message.body);
            Ok::<_, Status>((messages, first))
        };
        let answered =
            timeout(HANDSHAKE_TIMEOUT, greeting).await.map_err(|_| absent("it does not answer"))?;
        match answered.map_err(|status| absent(status.message()))? {
            (messages, Some(Body::Welcome(welcome))) => {
                if let Err(why) = self.admit_leader(&welcome).await {
                    connections.abandon_leader();
                    return Err(absent(&why));
                }
                Ok(UpstreamSession {
                    out,
                    messages,
                    seat,
                    history: welcome.history,
                    incarnation: welcome.incarnation,
                    epoch: welcome.epoch,
                    charged_runs: welcome.charged_runs,
                })
            }
            // Its workers wait for the upgrade of the coordinator, as they do for its return.
            (_, Some(Body::Refusal(refusal)))
                if refusal.code() == ErrorCode::Incompatible && refusal.protocol < PROTOCOL_VERSION =>
            {
                let (theirs, this) = (version::announced(refusal.protocol), format!("relay `{}`", self.name));
                Err((ErrorCode::Draining, version::mismatch("the coordinator", theirs, &this)))
            }
            (_, Some(Body::Refusal(refusal))) => Err((refusal.code(), refusal.detail)),
            _ => Err(absent("it sent an unexpected reply")),
        }
    }

    /// Stores the leader's epoch, or explains why the leader is rejected.
    async fn admit_leader(&self, &Welcome { history, epoch, .. }: &Welcome) -> Result<(), String> {
        if epoch > 0 {
            let fence = Arc::clone(&self.fence);
            let admitted = spawn_blocking(move || fence.admit(history, epoch)).await;
            admitted.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        self.epoch.store(epoch, Ordering::Relaxed);
        Ok(())
    }

    /// Starts forwarding between an upstream session and the worker's accepted local session.
    pub(crate) fn forward_session(
        self: &Arc<Self>,
        worker: &str,
        session: &Session,
        joined: UpstreamSession,
    ) -> RelayedSession {
        let UpstreamSession { out, messages, seat, epoch, .. } = joined;
        let uplink = Uplink { number: session.number, out: out.clone() };
        lock(&self.uplinks).insert(worker.to_owned(), uplink);
        let relay = Arc::clone(self);
        let session = session.clone();
        let name = worker.to_owned();
        let number = session.number;
        let task = tokio::spawn(async move {
            relay.listen(&name, &session, messages, out, epoch).await;
            drop(seat);
            session.cancel.cancel();
        });
        RelayedSession {
            relay: Arc::clone(self),
            worker: worker.to_owned(),
            number,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Receives the coordinator's messages and sends heartbeats until either session ends.
    async fn listen(
        self: &Arc<Self>,
        worker: &str,
        session: &Session,
        mut messages: Streaming<CoordinatorMessage>,
        out: mpsc::Sender<WorkerMessage>,
        epoch: u64,
    ) {
        let Ok(connections) = self.link.connections() else { return };
        // Without a lease there is no standby to turn to, so the longer HTTP/2 timeout applies.
        let mut silence = (epoch > 0).then(SilenceDetector::default);
        let mut beat = interval(limits::HEARTBEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sequence = 0;
        loop {
            let message = tokio::select! {
                biased;
                () = session.cancel.cancelled() => return,
                _ = beat.tick() => {
                    if silence.as_mut().is_some_and(|silence| silence.tick(connections)) {
                        connections.abandon_leader();
                        return tracing::warn!(worker, "the coordinator is silent; searching for the leader");
                    }
                    let heartbeat = WorkerBody::Heartbeat(Heartbeat { sequence });
                    sequence += 1;
                    // If the queue is full, its messages already show that the session is alive.
                    let _ = out.try_send(WorkerMessage { body: Some(heartbeat) });
                    continue;
                }
                message = messages.message() => message,
            };
            if self.epoch.load(Ordering::Relaxed) != epoch {
                return tracing::warn!(worker, epoch, "another coordinator has taken over");
            }
            match message {
                Ok(Some(CoordinatorMessage { body: Some(body) })) => {
                    self.handle_downstream(worker, session.number, body).await;
                }
                Ok(Some(_)) => {}
                Ok(None) => return tracing::info!(worker, "the coordinator ended the session"),
                Err(status) => {
                    return tracing::warn!(
                        worker,
                        why = status.message(),
                        "lost the connection to the coordinator"
                    );
                }
            }
        }
    }
}
