//! A mock coordinator on a real socket, for tests of transfers and jobs. It records all requests and can
//! interrupt streams.

use algorithms::Vector;
use proto::{
    chunk::{bytes_of, chunks},
    digest::Digest,
    v1::{
        self, Chunk, CoordinatorMessage, FetchRequest, UploadReply, UploadRequest, WorkerMessage,
        coordinator_message::Body as CoordinatorBody,
        fleet_server::{Fleet, FleetServer},
        upload_reply::Body as Reply,
        upload_request::Body as Part,
        worker_message::Body,
    },
    version::PROTOCOL_VERSION,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle, time::timeout};
use tokio_stream::{
    StreamExt,
    wrappers::{ReceiverStream, TcpListenerStream},
};
use tonic::{Request, Response, Status, Streaming, transport::Server};

/// Timeout for every wait in these tests.
const LATE: Duration = Duration::from_secs(20);

type RpcResult<T> = Result<T, Status>;
type Replies<T> = Result<Response<ReceiverStream<RpcResult<T>>>, Status>;

/// The mock's scripted behaviour and its record of requests.
#[derive(Debug, Default)]
pub(crate) struct MockState {
    /// Vectors that can be fetched.
    pub(crate) vectors: BTreeMap<Digest, Vector>,
    /// Digest and offset of every fetch.
    pub(crate) fetches: Vec<(Digest, u64)>,
    /// Numbers of chunks after which the next fetches are interrupted.
    pub(crate) cut_fetch: VecDeque<usize>,
    /// Every header that was offered.
    pub(crate) offers: Vec<v1::UploadHeader>,
    /// Headers of the uploads that received a verdict.
    pub(crate) headers: Vec<v1::UploadHeader>,
    /// Bytes received so far for each payload, by digest.
    pub(crate) payloads: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Offsets from which payloads were requested.
    pub(crate) asked: Vec<u64>,
    /// Numbers of chunks after which the next uploads are interrupted.
    pub(crate) cut_upload: VecDeque<usize>,
    /// Verdicts for the next complete payloads. Later ones are accepted.
    pub(crate) verdicts: VecDeque<v1::UploadVerdict>,
    /// Error codes with which to reject the next handshakes.
    pub(crate) refusals: VecDeque<v1::ErrorCode>,
    /// The epoch in `Welcome`.
    pub(crate) epoch: u64,
    /// Messages that follow `Welcome` at once.
    pub(crate) after_welcome: Vec<CoordinatorBody>,
}

/// The mock coordinator, which stops when dropped.
pub(crate) struct MockCoordinator {
    pub(crate) address: String,
    state: Arc<Mutex<MockState>>,
    sessions: mpsc::UnboundedReceiver<MockSession>,
    server: JoinHandle<()>,
}

/// One worker's session, as the coordinator sees it.
pub(crate) struct MockSession {
    orders: mpsc::Sender<RpcResult<CoordinatorMessage>>,
    heard: mpsc::UnboundedReceiver<Body>,
}

struct Service {
    state: Arc<Mutex<MockState>>,
    sessions: mpsc::UnboundedSender<MockSession>,
}

impl MockCoordinator {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(MockState::default()));
        let (opened, sessions) = mpsc::unbounded_channel();
        let service = FleetServer::new(Service { state: Arc::clone(&state), sessions: opened });
        let serving =
            Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async move { serving.await.unwrap() });
        Self { address, state, sessions, server }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, MockState> {
        self.state.lock().unwrap()
    }

    /// Makes a vector available for download.
    pub(crate) fn publish(&self, vector: &Vector) -> v1::VectorRef {
        let digest = Digest::hash_vector(vector);
        self.state().vectors.insert(digest, Arc::clone(vector));
        v1::VectorRef {
            name: "w".into(),
            digest: digest.0.to_vec(),
            length: vector.len() as u64,
            encoded: None,
        }
    }

    /// Waits for the next session to complete its handshake.
    pub(crate) async fn session(&mut self) -> MockSession {
        timeout(LATE, self.sessions.recv()).await.expect("no worker connected").unwrap()
    }

    /// Waits until `holds` is true of the recorded state.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&MockState) -> bool) {
        let polling = async {
            while !holds(&self.state()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(LATE, polling).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
    }
}

impl Drop for MockCoordinator {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl MockSession {
    pub(crate) async fn send(&self, body: CoordinatorBody) {
        self.orders.send(Ok(CoordinatorMessage { body: Some(body) })).await.unwrap();
    }

    /// Returns whether the worker ends the session without sending anything after its hello.
    pub(crate) async fn ends_unanswered(mut self) -> bool {
        timeout(LATE, self.heard.recv()).await.unwrap().is_none()
    }

    /// Ends the session as a broken connection would.
    pub(crate) async fn cut(self) {
        self.orders.send(Err(Status::unavailable("cut"))).await.unwrap();
    }

    /// Returns the next progress report, if one arrives within `wait`.
    pub(crate) async fn progress(&mut self, wait: Duration) -> Option<v1::Progress> {
        let next = async {
            loop {
                if let Body::Progress(progress) = self.heard.recv().await.unwrap() {
                    return progress;
                }
            }
        };
        timeout(wait, next).await.ok()
    }

    /// Returns the next message that is not a heartbeat or a progress report.
    pub(crate) async fn next_message(&mut self) -> Body {
        loop {
            match timeout(LATE, self.heard.recv()).await.expect("the worker sent no message").unwrap() {
                Body::Heartbeat(_) | Body::Progress(_) | Body::Catalogue(_) => {}
                body => return body,
            }
        }
    }
}

#[tonic::async_trait]
impl Fleet for Service {
    type SessionStream = ReceiverStream<RpcResult<CoordinatorMessage>>;
    type FetchStream = ReceiverStream<RpcResult<Chunk>>;
    type UploadStream = ReceiverStream<RpcResult<UploadReply>>;

    async fn session(&self, request: Request<Streaming<WorkerMessage>>) -> Replies<CoordinatorMessage> {
        let mut messages = request.into_inner();
        let (orders, out) = mpsc::channel(64);
        let (message_sender, received) = mpsc::unbounded_channel();
        let state = Arc::clone(&self.state);
        let sessions = self.sessions.clone();
        tokio::spawn(async move {
            let Some(Ok(WorkerMessage { body: Some(Body::Hello(_)) })) = messages.next().await else {
                return;
            };
            let refusal = state.lock().unwrap().refusals.pop_front();
            let epoch = state.lock().unwrap().epoch;
            let answer = refusal.map_or_else(
                || welcome(epoch),
                |code| {
                    CoordinatorBody::Refusal(v1::Refusal {
                        code: code.into(),
                        detail: "not you".into(),
                        protocol: PROTOCOL_VERSION,
                    })
                },
            );
            let _ = orders.send(Ok(CoordinatorMessage { body: Some(answer) })).await;
            if refusal.is_some() {
                return;
            }
            let bodies = state.lock().unwrap().after_welcome.clone();
            for body in bodies {
                let _ = orders.send(Ok(CoordinatorMessage { body: Some(body) })).await;
            }
            let _ = sessions.send(MockSession { orders, heard: received });
            while let Some(Ok(message)) = messages.next().await {
                let _ = message_sender.send(message.body.unwrap());
            }
        });
        Ok(Response::new(ReceiverStream::new(out)))
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Replies<Chunk> {
        let FetchRequest { digest, offset, run: _ } = request.into_inner();
        let digest = Digest::from_bytes(&digest).unwrap();
        let (vector, cut) = {
            let mut state = self.state.lock().unwrap();
            state.fetches.push((digest, offset));
            (state.vectors.get(&digest).cloned(), state.cut_fetch.pop_front())
        };
        let vector = vector.ok_or_else(|| Status::not_found("no such vector"))?;
        let (chunk, out) = mpsc::channel(4);
        tokio::spawn(async move {
            let all = chunks(vec![bytes_of(&vector)], offset);
            for part in all.take(cut.unwrap_or(usize::MAX)) {
                let _ = chunk.send(Ok(part)).await;
            }
            if cut.is_some() {
                let _ = chunk.send(Err(Status::unavailable("cut"))).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(out)))
    }

    async fn upload(&self, request: Request<Streaming<UploadRequest>>) -> Replies<UploadReply> {
        let (reply, out) = mpsc::channel(4);
        let state = Arc::clone(&self.state);
        tokio::spawn(async move {
            if let Err(status) = receive(&state, request.into_inner(), &reply).await {
                let _ = reply.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(out)))
    }
}

async fn receive(
    state: &Mutex<MockState>,
    mut requests: Streaming<UploadRequest>,
    reply: &mpsc::Sender<RpcResult<UploadReply>>,
) -> Result<(), Status> {
    let Some(Part::Header(header)) = requests.message().await?.and_then(|request| request.body) else {
        return Err(Status::invalid_argument("no header"));
    };
    let size = |shape: &v1::VectorShape| if shape.element() == v1::ElementType::Ring64 { 8 } else { 4 };
    let length: u64 = header.vectors.iter().map(|shape| shape.length * size(shape)).sum();
    let (mut have, mut cut) = {
        let mut state = state.lock().unwrap();
        let have = state.payloads.entry(header.digest.clone()).or_default().len() as u64;
        state.offers.push(header.clone());
        (have, if have < length { state.cut_upload.pop_front() } else { None })
    };
    let mut outcome = v1::Outcome::Duplicate;
    if have < length {
        outcome = v1::Outcome::Applied;
        state.lock().unwrap().asked.push(have);
        say(reply, Reply::Ready(v1::UploadReady { offset: have })).await;
    }
    while have < length {
        if cut == Some(0) {
            return Err(Status::unavailable("cut"));
        }
        cut = cut.map(|left| left - 1);
        let Some(Part::Chunk(chunk)) = requests.message().await?.and_then(|request| request.body) else {
            return Err(Status::invalid_argument("no chunk"));
        };
        assert_eq!(chunk.offset, have);
        assert_eq!(chunk.crc32c, proto::chunk::chunk(0, chunk.data.clone()).crc32c);
        have += chunk.data.len() as u64;
        let mut state = state.lock().unwrap();
        let payload = state.payloads.entry(header.digest.clone()).or_default();
        // A later offer of the same payload may have taken over.
        if payload.len() as u64 != chunk.offset {
            return Err(Status::aborted("offered elsewhere"));
        }
        payload.extend_from_slice(&chunk.data);
    }
    let verdict = {
        let state = &mut *state.lock().unwrap();
        assert_eq!(header.digest, Digest::hash(&state.payloads[&header.digest]).0);
        state.headers.push(header);
        state.verdicts.pop_front()
    };
    let plain = v1::UploadVerdict { outcome: outcome.into(), reason: 0, detail: String::new() };
    say(reply, Reply::Verdict(verdict.unwrap_or(plain))).await;
    Ok(())
}

async fn say(reply: &mpsc::Sender<RpcResult<UploadReply>>, body: Reply) {
    let _ = reply.send(Ok(UploadReply { body: Some(body) })).await;
}

fn welcome(epoch: u64) -> CoordinatorBody {
    CoordinatorBody::Welcome(proto::v1::Welcome {
        heartbeat_ms: 200,
        silence_ms: 15_000,
        epoch,
        ..proto::v1::Welcome::default()
    })
}
