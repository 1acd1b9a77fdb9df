//! Tests a relay against a leader that falls silent, and one that still claims to lead after a takeover.

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use proto::v1::{
    Chunk, CoordinatorMessage, FetchRequest, UploadReply, UploadRequest, Welcome, WorkerMessage,
    coordinator_message::{Body, Body as Received},
    fleet_server::{Fleet, FleetServer},
};
use starling_tests::{
    operator::channel,
    relay::TestRelay,
    scripted_worker::{ScriptedWorker, hello},
};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming, transport::Server};

type Replies<T> = BoxStream<'static, Result<T, Status>>;
type Reply<T> = Result<Response<Replies<T>>, Status>;

/// Welcomes each session with a lower epoch than the last, and then sends nothing.
struct SilentLeader(AtomicU64);

#[tonic::async_trait]
impl Fleet for SilentLeader {
    type SessionStream = Replies<CoordinatorMessage>;
    type FetchStream = Replies<Chunk>;
    type UploadStream = Replies<UploadReply>;

    async fn session(&self, request: Request<Streaming<WorkerMessage>>) -> Reply<CoordinatorMessage> {
        let welcome =
            Welcome { history: 1, epoch: self.0.fetch_sub(1, Ordering::Relaxed), ..Welcome::default() };
        let first = stream::iter([Ok(CoordinatorMessage { body: Some(Body::Welcome(welcome)) })]);
        Ok(Response::new(first.chain(request.into_inner().filter_map(|_| async { None })).boxed()))
    }

    async fn fetch(&self, _: Request<FetchRequest>) -> Reply<Chunk> {
        Err(Status::not_found("no vectors"))
    }

    async fn upload(&self, _: Request<Streaming<UploadRequest>>) -> Reply<UploadReply> {
        Err(Status::not_found("no runs"))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for the silence timeout"]
async fn a_relay_leaves_a_silent_leader_and_rejects_a_former_one() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = listener.local_addr().unwrap();
    let (_serving, health) = watch::channel(true);
    let server = Server::builder()
        .add_service(proto::health::server(&["", proto::leader::SERVICE], health))
        .add_service(FleetServer::new(SilentLeader(AtomicU64::new(8))));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let folder = tempfile::tempdir().unwrap();
    let relay = TestRelay::start(folder.path(), "north", ([127, 0, 0, 1], 0).into(), upstream).await;
    let mut client = proto::health::HealthClient::new(channel(relay.address));
    let mut states = client.watch(proto::health::HealthCheckRequest::default()).await.unwrap().into_inner();
    while !proto::health::is_serving(&states.message().await.unwrap().unwrap()) {}

    let mut worker = ScriptedWorker::join(relay.address, "north.a").await;
    let ended = tokio::time::timeout(starling_tests::operator::TEST_TIMEOUT, worker.next()).await;
    assert!(ended.expect("the relay ends the session").is_err());
    assert_eq!(std::fs::read_to_string(folder.path().join("north/epochs/0000000000000001")).unwrap(), "8\n");

    let answer = ScriptedWorker::open(relay.address, "north.b", hello("north.b")).await.next().await;
    assert!(
        matches!(&answer, Ok(Received::Refusal(why)) if why.detail.contains("former leader")),
        "{answer:?}"
    );
}
