//! A scripted worker whose messages the test writes, so that it can violate any rule of the protocol.

use crate::operator::channel;
use bytes::Bytes;
use proto::{
    chunk::{chunk, chunks},
    digest::Digest,
    v1::{
        self, Chunk, CoordinatorMessage, ElementType, Outcome, RejectReason, UploadHeader, UploadRequest,
        UploadVerdict, VectorShape, WorkerMessage, coordinator_message::Body, fleet_client::FleetClient,
        upload_reply::Body as Reply, upload_request::Body as UploadBody, worker_message::Body as WorkerBody,
    },
    version::PROTOCOL_VERSION,
};
use std::{net::SocketAddr, time::Duration};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming, transport::Channel};

/// Timeout for a message from the coordinator.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// A session whose messages the test writes.
#[derive(Debug)]
pub struct ScriptedWorker {
    /// Client for transfers.
    pub fleet: FleetClient<Channel>,
    name: String,
    out: mpsc::Sender<WorkerMessage>,
    inbound: Streaming<CoordinatorMessage>,
    beat: Option<JoinHandle<()>>,
    assigned: Option<(String, u64)>,
}

/// Returns a valid `Hello` message.
pub fn hello(name: &str) -> WorkerBody {
    hello_with(name, v1::SiteSettings::default())
}

fn hello_with(name: &str, settings: v1::SiteSettings) -> WorkerBody {
    WorkerBody::Hello(v1::Hello {
        protocol: PROTOCOL_VERSION,
        worker: name.to_owned(),
        program: "peer".to_owned(),
        settings: Some(settings),
        ..v1::Hello::default()
    })
}

impl ScriptedWorker {
    /// Opens a session and sends `first` as its first message.
    pub async fn open(address: SocketAddr, name: &str, first: WorkerBody) -> Self {
        Self::from_channel(channel(address), name, first).await.expect("the session is opened")
    }

    /// The same as [`Self::open`], on a connection that the test made.
    pub async fn from_channel(channel: Channel, name: &str, first: WorkerBody) -> Result<Self, Status> {
        let mut fleet = FleetClient::new(channel);
        let (out, queue) = mpsc::channel(64);
        out.try_send(WorkerMessage { body: Some(first) }).expect("the queue is empty");
        let opened = fleet.session(ReceiverStream::new(queue)).await?;
        Ok(Self {
            fleet,
            name: name.to_owned(),
            out,
            inbound: opened.into_inner(),
            beat: None,
            assigned: None,
        })
    }

    /// Opens a session, completes the handshake and starts sending heartbeats.
    pub async fn join(address: SocketAddr, name: &str) -> Self {
        Self::join_over(channel(address), name).await
    }

    /// The same as [`Self::join`], on a connection that the test made.
    pub async fn join_over(channel: Channel, name: &str) -> Self {
        Self::greet(channel, name, hello(name)).await
    }

    /// The same as [`Self::join`], as a worker that can mask its updates.
    pub async fn join_masking(address: SocketAddr, name: &str) -> Self {
        Self::greet(
            channel(address),
            name,
            hello_with(name, v1::SiteSettings { can_mask: true, ..v1::SiteSettings::default() }),
        )
        .await
    }

    async fn greet(channel: Channel, name: &str, hello: WorkerBody) -> Self {
        let mut peer = Self::from_channel(channel, name, hello).await.expect("the session is opened");
        match peer.next().await {
            Ok(Body::Welcome(_)) => {}
            other => panic!("{name} is not welcome: {other:?}"),
        }
        let out = peer.out.clone();
        peer.beat = Some(tokio::spawn(async move {
            for sequence in 0.. {
                let body = Some(WorkerBody::Heartbeat(v1::Heartbeat { sequence }));
                if out.send(WorkerMessage { body }).await.is_err() {
                    return;
                }
                sleep(Duration::from_millis(500)).await;
            }
        }));
        peer
    }

    /// Returns the next message other than a heartbeat, or the status that ended the stream.
    pub async fn next(&mut self) -> Result<Body, Status> {
        loop {
            let message =
                timeout(REPLY_TIMEOUT, self.inbound.message()).await.expect("the coordinator says something");
            match message?.ok_or_else(|| Status::aborted("the stream ended"))?.body {
                Some(Body::Heartbeat(_)) | None => {}
                Some(body) => return Ok(body),
            }
        }
    }

    /// Sends a progress report.
    pub async fn send_progress(&self, progress: v1::Progress) {
        self.send_message(WorkerBody::Progress(progress)).await;
    }

    /// Sends a message in the session.
    pub async fn send_message(&self, said: WorkerBody) {
        let message = WorkerMessage { body: Some(said) };
        self.out.send(message).await.expect("the session lives");
    }

    /// Returns the next new assignment and skips other messages. A worker that joins while a run starts may
    /// be assigned a round twice, and the duplicate is skipped too.
    pub async fn assignment(&mut self) -> v1::Assignment {
        loop {
            if let Body::Assignment(assignment) = self.next().await.expect("the session lives") {
                let round = Some((assignment.run.clone(), assignment.round));
                if self.assigned != round {
                    self.assigned = round;
                    return assignment;
                }
            }
        }
    }

    /// Returns the next notice and skips other messages.
    pub async fn notice(&mut self) -> String {
        loop {
            if let Body::Notice(notice) = self.next().await.expect("the session lives") {
                return notice.text;
            }
        }
    }

    /// Builds a valid FedAvg update for an assignment.
    pub fn update(&self, assignment: &v1::Assignment, delta: &[f32]) -> RawUpload {
        RawUpload::new(&self.name, assignment, delta)
    }

    /// Waits for an assignment and uploads a small, valid update.
    pub async fn complete_round(&mut self) {
        let assignment = self.assignment().await;
        let length = assignment.vectors[0].length as usize;
        let upload = self.update(&assignment, &vec![0.001; length]);
        assert_eq!(self.send(upload).await.0, UploadOutcome::Applied);
    }

    /// Sends an upload. Returns the verdict and the start offset that the coordinator requested.
    pub async fn send(&mut self, upload: RawUpload) -> (UploadOutcome, Option<u64>) {
        send(&mut self.fleet, upload).await
    }
}

impl Drop for ScriptedWorker {
    fn drop(&mut self) {
        if let Some(beat) = &self.beat {
            beat.abort();
        }
    }
}

/// A simplified upload verdict for use in assertions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UploadOutcome {
    /// The update was accepted.
    Applied,
    /// The update had already been accepted.
    Duplicate,
    /// The update was rejected.
    Rejected(RejectReason),
}

impl From<UploadVerdict> for UploadOutcome {
    fn from(verdict: UploadVerdict) -> Self {
        match verdict.outcome() {
            Outcome::Applied => Self::Applied,
            Outcome::Duplicate => Self::Duplicate,
            Outcome::Rejected => Self::Rejected(verdict.reason()),
            Outcome::Unspecified => panic!("a verdict without an outcome"),
        }
    }
}

/// An upload that a test can tamper with.
#[derive(Debug, Clone)]
pub struct RawUpload {
    /// The header.
    pub header: UploadHeader,
    /// Chunks that follow it.
    pub chunks: Vec<Chunk>,
}

impl RawUpload {
    /// Builds a valid upload.
    pub fn new(worker: &str, assignment: &v1::Assignment, delta: &[f32]) -> Self {
        let shape = VectorShape {
            name: "delta".into(),
            length: delta.len() as u64,
            element: ElementType::F32.into(),
        };
        let header = UploadHeader {
            model: None,
            summed: Vec::new(),
            run: assignment.run.clone(),
            round: assignment.round,
            worker: worker.to_owned(),
            vectors: vec![shape],
            digest: Digest::hash_vector(delta).0.to_vec(),
            examples: 10,
            steps: 1,
            lr: assignment.lr,
            train_loss: 0.5,
            seconds: 0.1,
        };
        let bytes: Vec<u8> = delta.iter().flat_map(|v| v.to_le_bytes()).collect();
        Self { header, chunks: chunks(vec![Bytes::from(bytes)], 0).collect() }
    }

    /// Replaces the payload and updates the header's digest to match.
    #[must_use]
    pub fn with_values(mut self, delta: &[f32]) -> Self {
        let bytes: Vec<u8> = delta.iter().flat_map(|v| v.to_le_bytes()).collect();
        self.header.digest = Digest::hash(&bytes).0.to_vec();
        self.chunks = chunks(vec![Bytes::from(bytes)], 0).collect();
        self
    }

    /// Replaces the payload with a single chunk, leaving the header unchanged.
    #[must_use]
    pub fn with_bytes(mut self, offset: u64, bytes: Vec<u8>) -> Self {
        self.chunks = vec![chunk(offset, bytes.into())];
        self
    }
}

/// Opens an upload stream, sends the header and waits for the first reply.
pub async fn offer(
    fleet: &mut FleetClient<Channel>,
    header: UploadHeader,
) -> (mpsc::Sender<UploadRequest>, Streaming<v1::UploadReply>, Reply) {
    let (out, queue) = mpsc::channel(4);
    out.try_send(UploadRequest { body: Some(UploadBody::Header(header)) }).expect("the queue is empty");
    let mut replies = fleet.upload(ReceiverStream::new(queue)).await.expect("uploads are taken").into_inner();
    let first = reply(&mut replies).await;
    (out, replies, first)
}

/// The next reply.
pub async fn reply(replies: &mut Streaming<v1::UploadReply>) -> Reply {
    let message = timeout(REPLY_TIMEOUT, replies.message()).await.expect("an upload is answered");
    message.expect("the stream lives").expect("the stream goes on").body.expect("a reply says something")
}

/// Sends an upload. Returns the verdict and the start offset that the coordinator requested.
pub async fn send(fleet: &mut FleetClient<Channel>, upload: RawUpload) -> (UploadOutcome, Option<u64>) {
    let (out, mut replies, first) = offer(fleet, upload.header).await;
    let ready = match first {
        Reply::Verdict(verdict) => return (verdict.into(), None),
        Reply::Ready(ready) => ready.offset,
    };
    for chunk in upload.chunks {
        // Skip chunks that the coordinator already has. A send error means that the verdict has already
        // arrived.
        if ready > 0 && chunk.offset < ready {
            continue;
        }
        if out.send(UploadRequest { body: Some(UploadBody::Chunk(chunk)) }).await.is_err() {
            break;
        }
    }
    drop(out);
    match reply(&mut replies).await {
        Reply::Verdict(verdict) => (verdict.into(), Some(ready)),
        Reply::Ready(_) => panic!("asked twice to start"),
    }
}
