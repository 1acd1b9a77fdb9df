//! Workers that speak the protocol but have no data, disk or threads, so that one machine can hold ten thousand.
//!
//! Each has its own session and heartbeats. For an assignment, it downloads the model and uploads a constant update.

use super::wait_until;
use causes::CommandError;
use futures::{StreamExt, channel::mpsc, stream};
use proto::{
    chunk::{bytes_of, chunks},
    digest::Digest,
    limits::{HEARTBEAT, STREAMS_PER_CONNECTION},
    v1::{
        Assignment, ElementType, FetchRequest, Heartbeat, Hello, Outcome, UploadHeader, UploadRequest,
        VectorShape, WorkerMessage, coordinator_message, fleet_client::FleetClient, upload_reply,
        upload_request, worker_message::Body,
    },
};
use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep},
};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

/// Workers share connections, to stay below the limit on open files. Each needs a second stream for its transfers.
const WORKERS_PER_CONNECTION: u32 = STREAMS_PER_CONNECTION / 2;

#[derive(Default)]
struct SessionCounts {
    open: AtomicU32,
    lost: AtomicU32,
}

/// A set of workers. Dropping it disconnects them.
#[derive(Default)]
pub(super) struct LightweightWorkers {
    tasks: JoinSet<()>,
    sessions: Arc<SessionCounts>,
}

impl LightweightWorkers {
    /// Starts `count` workers whose names begin with `region`.
    pub(super) fn add(&mut self, url: &str, region: &str, count: u32) -> Result<(), CommandError> {
        let endpoint = Endpoint::from_shared(url.to_owned()).map_err(CommandError::internal)?;
        for first in (0..count).step_by(WORKERS_PER_CONNECTION as usize) {
            let client = FleetClient::new(endpoint.connect_lazy());
            for _ in first..count.min(first + WORKERS_PER_CONNECTION) {
                let name = format!("{region}.{}", self.tasks.len());
                self.tasks.spawn(stay_connected(client.clone(), name, Arc::clone(&self.sessions)));
            }
        }
        Ok(())
    }

    /// Waits until exactly `count` workers have a session.
    pub(super) async fn wait_for_sessions(&self, count: u32) -> Result<(), CommandError> {
        wait_until(&format!("{count} sessions"), async || Ok(self.sessions.open.load(Relaxed) == count)).await
    }

    /// Returns how many accepted sessions have ended.
    pub(super) fn lost_sessions(&self) -> u32 {
        self.sessions.lost.load(Relaxed)
    }
}

async fn stay_connected(client: FleetClient<Channel>, name: String, sessions: Arc<SessionCounts>) {
    loop {
        let mut is_open = false;
        let mut on_welcome = || {
            is_open = true;
            sessions.open.fetch_add(1, Relaxed);
        };
        if let Err(status) = session(client.clone(), &name, &mut on_welcome).await {
            tracing::debug!(name, %status, "a session ended");
        }
        sessions.open.fetch_sub(is_open.into(), Relaxed);
        sessions.lost.fetch_add(is_open.into(), Relaxed);
        sleep(HEARTBEAT).await;
    }
}

async fn session(
    mut client: FleetClient<Channel>,
    name: &str,
    on_welcome: &mut (dyn FnMut() + Send),
) -> Result<(), Status> {
    let hello = Hello {
        protocol: proto::version::PROTOCOL_VERSION,
        worker: name.to_owned(),
        program: "starling bench".to_owned(),
        datasets: vec!["bench".to_owned()],
        ..Hello::default()
    };
    let (mut out, queue) = mpsc::channel(1);
    let outgoing =
        stream::iter([Body::Hello(hello)]).chain(queue).map(|body| WorkerMessage { body: Some(body) });
    let mut incoming = client.session(outgoing).await?.into_inner();
    let mut beat = interval(HEARTBEAT);
    beat.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut jobs = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = beat.tick() => drop(out.try_send(Body::Heartbeat(Heartbeat::default()))),
            message = incoming.message() => match message?.map(|message| message.body) {
                None => return Ok(()),
                Some(Some(coordinator_message::Body::Welcome(_))) => on_welcome(),
                Some(Some(coordinator_message::Body::Assignment(assignment))) => {
                    jobs.spawn(train(client.clone(), name.to_owned(), assignment));
                }
                Some(_) => {}
            },
            // After a failed transfer, the next session is assigned the round again.
            Some(Ok(done)) = jobs.join_next() => done?,
        }
    }
}

async fn train(
    mut client: FleetClient<Channel>,
    worker: String,
    assignment: Assignment,
) -> Result<(), Status> {
    let Assignment { run, round, lr, mut vectors, .. } = assignment;
    let model = vectors.pop().unwrap_or_default();
    let mut download =
        client.fetch(FetchRequest { digest: model.digest, offset: 0, run: run.clone() }).await?;
    while download.get_mut().message().await?.is_some() {}
    let update = Arc::new(vec![1e-3_f32; model.length as usize]);
    let shape =
        VectorShape { name: "delta".to_owned(), length: model.length, element: ElementType::F32.into() };
    let digest = Digest::hash_vector(&update).0.to_vec();
    let header = UploadHeader {
        run,
        round,
        worker,
        vectors: vec![shape],
        digest,
        examples: 1,
        steps: 1,
        lr,
        ..UploadHeader::default()
    };
    // The update is one chunk, so there is never a part to resume.
    let payload = chunks(vec![bytes_of(&update)], 0).map(upload_request::Body::Chunk);
    let requests: Vec<_> = [upload_request::Body::Header(header)]
        .into_iter()
        .chain(payload)
        .map(|body| UploadRequest { body: Some(body) })
        .collect();
    let mut replies = client.upload(stream::iter(requests)).await?.into_inner();
    while let Some(reply) = replies.message().await? {
        if let Some(upload_reply::Body::Verdict(verdict)) = reply.body
            && verdict.outcome() == Outcome::Rejected
        {
            tracing::debug!(verdict.detail, "an update was rejected");
        }
    }
    Ok(())
}
