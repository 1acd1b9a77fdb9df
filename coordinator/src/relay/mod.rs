//! A relay for hierarchical aggregation. It acts as the coordinator towards the workers of a region, and as
//! those workers towards the upstream coordinator.
//!
//! ```text
//! worker ──session, fetch, upload──▶ relay ──a session for each worker, one fetch, one sum──▶ coordinator
//! ```
//!
//! The coordinator samples, evaluates and commits as if the workers were connected directly: each has an
//! upstream session, and the relay forwards its messages. Only vectors are handled here. Each is downloaded
//! once. Updates are accumulated exactly as the coordinator would, and their sum is uploaded with each
//! update's metadata ([`region`]).
//!
//! If the run's plan does not allow sums, uploads are forwarded one by one. This includes masked updates: the
//! coordinator chooses the survivor set, and an update could not be taken out of a sum. Such a run has no region
//! task, so that a masking group cannot overtake its assignment.
//!
//! A relay needs no persistent state. After a restart its sessions break, the coordinator reassigns
//! the workers that it has not accepted, and those still have their updates. Other errors are handled the
//! same way, by ending the session.

mod connections;
mod members;
mod region;
mod session;
mod sums;
mod upstream;
mod vector_cache;

use crate::{
    aggregation::upload::UploadReplies,
    fleet::{RunHandle, command::ActorCommand},
    run::RunContext,
};
use futures::stream;
use identity::{Connector, EpochFence};
use platform::sync::lock;
use proto::{
    chunk::{TransferChecks, chunk},
    messages::MessageStream,
    v1::{
        AbandonReason, Assignment, CoordinatorMessage, Outcome, UploadHeader, UploadRequest, WorkerMessage,
        coordinator_message::Body, upload_reply::Body as Reply, upload_request::Body as UploadBody,
        worker_message::Body as WorkerBody,
    },
};
use region::{RegionMessage, RegionTask};
use session::Uplink;
use spec::{RunSpec, names::WorkerName};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::AtomicU64},
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use upstream::UpstreamLink;
use vector_cache::VectorCache;

pub(crate) use connections::WORKERS_MAX;
pub(crate) use session::UpstreamSession;

/// The upstream coordinator of a relay.
#[derive(Debug, Clone)]
pub struct Upstream {
    /// Address of the coordinator.
    pub endpoint: Endpoint,
    /// The connector that opens connections to the coordinator.
    pub connector: Connector,
}

/// An update that was forwarded on its own and accepted by the coordinator.
#[derive(Debug, Clone, Copy)]
struct ForwardedUpdate {
    round: u64,
    /// The next session number at the time of acceptance.
    at: u64,
}

/// How a relay handles the updates of one run.
struct RelayedRun {
    /// The run file for which this was decided.
    spec: String,
    /// The queue of the region task, or `None` if updates are forwarded one by one.
    region: Option<mpsc::Sender<RegionMessage>>,
}

/// State of a relay that its sessions and transfers share.
pub(crate) struct Relay {
    name: WorkerName,
    parts: RunContext,
    pub(crate) link: Arc<UpstreamLink>,
    pub(crate) vectors: Arc<VectorCache>,
    fence: Arc<EpochFence>,
    /// The epoch of the leader that was accepted last. Sessions of any other leader end.
    epoch: AtomicU64,
    uplinks: Mutex<BTreeMap<String, Uplink>>,
    runs: Mutex<BTreeMap<String, RelayedRun>>,
    /// The last individually forwarded update, by run and worker.
    passed: Mutex<BTreeMap<(String, String), ForwardedUpdate>>,
    /// The workers, by run, that have sent an update which exceeds the fixed-point format of a sum.
    oversized: Mutex<BTreeSet<(String, String)>>,
}

impl Relay {
    /// Creates a relay that has no workers and is not yet connected upstream.
    pub(crate) fn new(name: WorkerName, parts: RunContext) -> Arc<Self> {
        let link = Arc::new(UpstreamLink::new(parts.health.clone()));
        let vectors = Arc::new(VectorCache::new(Arc::clone(&link), &parts));
        Arc::new(Self {
            name,
            fence: Arc::new(EpochFence::new(&parts.config.data_dir)),
            epoch: AtomicU64::new(0),
            parts,
            link,
            vectors,

            uplinks: Mutex::default(),
            runs: Mutex::default(),
            passed: Mutex::default(),
            oversized: Mutex::default(),
        })
    }

    /// Forwards a worker's message to the coordinator.
    pub(crate) async fn forward(&self, worker: &str, incoming: WorkerBody) {
        if let WorkerBody::Decline(decline) = &incoming
            && let Some(region) = self.region(&decline.run)
        {
            let _ = region
                .send(RegionMessage::Declined { worker: worker.to_owned(), round: decline.round })
                .await;
        }
        self.send_upstream(worker, incoming);
    }

    /// Sends a message on a worker's upstream session. If the queue is full, drops a progress report, and for
    /// any other message ends the session.
    fn send_upstream(&self, worker: &str, incoming: WorkerBody) {
        let is_needed = !matches!(incoming, WorkerBody::Progress(_));
        let full = lock(&self.uplinks)
            .get(worker)
            .is_some_and(|uplink| uplink.out.try_send(WorkerMessage { body: Some(incoming) }).is_err());
        if full && is_needed {
            self.parts.fleet.end_session(worker);
        }
    }

    /// Handles a message from the coordinator to a worker, which arrived on this session.
    async fn handle_downstream(self: &Arc<Self>, worker: &str, session: u64, body: Body) {
        let run = match &body {
            Body::Welcome(_) | Body::Refusal(_) | Body::Heartbeat(_) | Body::Hints(_) => return,
            // A confirmation needs no vector and brings no update.
            Body::Assignment(order) if order.confirm.is_some() => None,
            Body::Assignment(order) => {
                self.vectors.expect_round(order);
                self.open_region(order);
                Some(&order.run)
            }
            Body::Evaluate(order) => {
                let vectors = [&order.model, &order.packed, &order.buffers];
                self.vectors.add(&order.run, vectors.into_iter().flatten());
                Some(&order.run)
            }
            Body::Closed(closed) => Some(&closed.run),
            // Its vectors are streamed from the coordinator, because the run's cache is dropped next.
            Body::FinalModel(model) => Some(&model.run),
            Body::Abandon(abandon) => {
                // An abandoned round starts again from scratch.
                let key = (abandon.run.clone(), worker.to_owned());
                lock(&self.passed).remove(&key);
                lock(&self.oversized).remove(&key);
                if !matches!(abandon.reason(), AbandonReason::Deadline | AbandonReason::Paused) {
                    self.vectors.forget_run(&abandon.run);
                }
                Some(&abandon.run)
            }
            Body::Deleted(deleted) => {
                for run in &deleted.runs {
                    self.vectors.forget_run(run);
                }
                None
            }
            // The offer of an extension must not overtake the end of the run, which withdraws the owner's request.
            Body::Offer(offer) => Some(&offer.run),
            Body::Notice(_)
            | Body::Model(_)
            | Body::Introduce(_)
            | Body::Mask(_)
            | Body::SumScores(_)
            | Body::Check(_)
            | Body::Code(_)
            | Body::Close(_)
            | Body::Open(_) => None,
        };
        match run.and_then(|run| self.region(run)) {
            Some(region) => {
                let body = Box::new(body);
                let _ = region.send(RegionMessage::Down { worker: worker.to_owned(), session, body }).await;
            }
            None => self.parts.fleet.send(worker, CoordinatorMessage { body: Some(body) }),
        }
    }

    fn region(&self, run: &str) -> Option<mpsc::Sender<RegionMessage>> {
        lock(&self.runs).get(run)?.region.clone()
    }

    /// Decides whether to sum a run's updates. A changed run file is examined again, because a restored or replaced
    /// coordinator can reuse an id for a different run.
    fn open_region(self: &Arc<Self>, order: &Assignment) {
        let mut runs = lock(&self.runs);
        let is_known = runs.get(&order.run).is_some_and(|run| run.spec == order.spec);
        if is_known {
            return;
        }
        let running = runs.remove(&order.run).and_then(|run| run.region);
        let spec = RunSpec::from_json(&order.spec).ok().filter(|spec| spec.pipeline().allows_relay_sums());
        let region = spec.and_then(|spec| running.or_else(|| self.spawn_region(order, spec)));
        tracing::info!(run = order.run, added_up = region.is_some(), "relaying a new run");
        runs.insert(order.run.clone(), RelayedRun { spec: order.spec.clone(), region });
    }

    /// Starts a region task, which ends when the returned queue is dropped.
    fn spawn_region(
        self: &Arc<Self>,
        order: &Assignment,
        spec: RunSpec,
    ) -> Option<mpsc::Sender<RegionMessage>> {
        let (handle, commands) = RunHandle::for_relay(order, spec, &self.parts.config)
            .inspect_err(|error| {
                tracing::warn!(run = order.run, %error, "cannot sum updates; forwarding them one by one");
            })
            .ok()?;
        if let Err(error) =
            crate::run::memory::check_relay(handle.shared.length, &handle.shared.spec, &self.parts.config)
        {
            tracing::warn!(run = order.run, %error, "cannot sum updates; forwarding them one by one");
            return None;
        }
        let (orders, received) = mpsc::channel(1_024);
        let region = RegionTask::new(Arc::clone(self), &handle, order.spec.clone(), commands, received);
        self.parts.fleet.add_run(handle);
        tokio::spawn(region.run());
        Some(orders)
    }

    /// Returns whether this relay sums the update. Any update that it does not expect is left to the
    /// coordinator.
    pub(crate) async fn sums_locally(&self, header: &UploadHeader) -> bool {
        let is_oversized = header.examples > algorithms::fold::WEIGHT_MAX
            || lock(&self.oversized).contains(&(header.run.clone(), header.worker.clone()));
        if is_oversized || header.model.is_some() || self.region(&header.run).is_none() {
            return false;
        }
        let Some(run) = self.parts.fleet.run(&header.run) else { return false };
        let worker = header.worker.clone();
        let round = header.round;
        let offer = run.ask(|reply| ActorCommand::Offer { worker, round, reply }).await;
        !matches!(offer, None | Some(crate::machine::UploadDecision::Reject(_)))
    }

    /// Streams an upload to the coordinator, and the replies back to the worker.
    pub(crate) async fn forward_upload(
        &self,
        header: &UploadHeader,
        inbound: MessageStream<UploadRequest>,
        replies: UploadReplies,
    ) {
        let broken = CancellationToken::new();
        let rest = stream::unfold((inbound, broken.clone()), |(mut inbound, broken)| async move {
            match inbound.message().await {
                Ok(Some(mut message)) => {
                    // Only this relay has agreed to do without checksums. The coordinator also verifies the digest.
                    if let Some(UploadBody::Chunk(part)) = &mut message.body
                        && inbound.checks() != TransferChecks::All
                    {
                        *part = chunk(part.offset, part.data.clone());
                    }
                    Some((message, (inbound, broken)))
                }
                Ok(None) => None,
                Err(_) => {
                    broken.cancel();
                    None
                }
            }
        });
        let first = UploadRequest { body: Some(UploadBody::Header(header.clone())) };
        let requests = futures::StreamExt::chain(stream::iter([first]), rest);
        let (mut client, _slot) = match self.link.connections() {
            Ok(connections) => connections.upload(),
            Err(status) => return drop(replies.send(Err(status)).await),
        };
        let mut above = match client.upload(requests).await {
            Ok(answered) => answered.into_inner(),
            Err(status) => return drop(replies.send(Err(status)).await),
        };
        loop {
            let reply = tokio::select! {
                biased;
                () = self.parts.stop.cancelled() => return,
                () = broken.cancelled() => return,
                () = replies.closed() => return,
                reply = above.message() => reply,
            };
            let Some(reply) = reply.transpose() else { return };
            // Initial weights are uploaded for round 0, but the worker must still train in that round.
            if header.model.is_none()
                && let Ok(Some(Reply::Verdict(verdict))) = reply.as_ref().map(|reply| &reply.body)
                && matches!(verdict.outcome(), Outcome::Applied | Outcome::Duplicate)
            {
                self.record_forwarded(header).await;
            }
            if replies.send(reply).await.is_err() {
                return;
            }
        }
    }

    /// Forwards a worker's later updates of a run one by one.
    fn forward_separately(&self, run: &str, worker: String) {
        lock(&self.oversized).insert((run.to_owned(), worker));
    }

    /// Records that the coordinator accepted an individually forwarded update.
    async fn record_forwarded(&self, header: &UploadHeader) {
        let passed = ForwardedUpdate { round: header.round, at: self.parts.fleet.next_session() };
        lock(&self.passed).insert((header.run.clone(), header.worker.clone()), passed);
        if let Some(region) = self.region(&header.run) {
            let _ = region.send(RegionMessage::Passed { worker: header.worker.clone(), passed }).await;
        }
    }

    /// Returns a worker's individually forwarded update for this round, if there is one.
    fn forwarded_update(&self, run: &str, worker: &str, round: u64) -> Option<ForwardedUpdate> {
        let key = (run.to_owned(), worker.to_owned());
        lock(&self.passed).get(&key).copied().filter(|passed| passed.round == round)
    }
}
