//! Tests that a gRPC provider has the same responses, retries and budget as an HTTP one.

use crate::{
    Config,
    config::provider::ProviderConfig,
    provider::{
        ModelProviderClient,
        tests::{UNDER_WAY, poll_until_done},
        used,
    },
};
use engine::{QueryError, ScoreProvider, ScoreQuery};
use proto::v1::{
    ScoreReply, ScoreRequest,
    provider_server::{Provider, ProviderServer},
};
use serde_json::json;
use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};
use tokio::{net::TcpListener, runtime::Builder};
use tonic::{
    Code, Request, Response, Status,
    metadata::MetadataMap,
    transport::{Server, server::TcpIncoming},
};

/// The mock provider's reaction to a request.
#[derive(Debug, Clone, Copy)]
enum MockBehaviour {
    /// Answers with this version of its model.
    Answer(&'static str),
    /// Fails with this code and an optional retry delay in milliseconds.
    Fail(Code, Option<&'static str>),
    /// Leaves out the last score.
    Shorten,
    /// Never responds.
    Ponder,
}

type Seen = Arc<Mutex<Vec<ScoreRequest>>>;

struct ScriptedProvider {
    does: Vec<MockBehaviour>,
    seen: Seen,
    keys: Arc<Mutex<Vec<String>>>,
}

#[tonic::async_trait]
impl Provider for ScriptedProvider {
    async fn score(&self, request: Request<ScoreRequest>) -> Result<Response<ScoreReply>, Status> {
        let key = request.metadata().get("authorization").map(|key| key.to_str().unwrap().to_owned());
        self.keys.lock().unwrap().extend(key);
        let request = request.into_inner();
        // The score of a class is the sum of the input times the number of the class.
        let sums = request.inputs.chunks(2).map(|input| input.iter().sum::<f32>());
        let mut scores: Vec<f32> = sums.flat_map(|sum| [0.0, sum]).collect();
        let does = {
            let mut seen = self.seen.lock().unwrap();
            seen.push(request);
            self.does[(seen.len() - 1).min(self.does.len() - 1)]
        };
        let version = match does {
            MockBehaviour::Answer(version) => version,
            MockBehaviour::Shorten => {
                scores.pop();
                "1"
            }
            MockBehaviour::Ponder => std::future::pending().await,
            MockBehaviour::Fail(code, wait) => {
                let mut outgoing = MetadataMap::new();
                if let Some(wait) = wait {
                    outgoing.insert("grpc-retry-pushback-ms", wait.parse().unwrap());
                }
                return Err(Status::with_metadata(code, "go away", outgoing));
            }
        };
        Ok(Response::new(ScoreReply { scores, version: Some(version.into()), billed: 0 }))
    }
}

/// Starts a local provider that performs the reactions in order and then repeats the last one.
fn provider(does: &[MockBehaviour]) -> (SocketAddr, Seen, Arc<Mutex<Vec<String>>>) {
    let moody = ScriptedProvider { does: does.to_vec(), seen: Seen::default(), keys: Arc::default() };
    let (seen, keys) = (Arc::clone(&moody.seen), Arc::clone(&moody.keys));
    let (outgoing, address) = mpsc::channel();
    thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            outgoing.send(listener.local_addr().unwrap()).unwrap();
            let routes = Server::builder().add_service(ProviderServer::new(moody));
            routes.serve_with_incoming(TcpIncoming::from(listener)).await.unwrap();
        });
    });
    (address.recv().unwrap(), seen, keys)
}

fn client(folder: &Path, address: SocketAddr) -> ModelProviderClient {
    let provider = json!({
        "url": format!("http://{address}"), "protocol": "grpc", "data": [], "queries": 100, "batch": 3,
    });
    let provider: ProviderConfig = serde_json::from_value(provider).unwrap();
    let config = Config { state_dir: folder.to_owned(), ..Config::new("w1".parse().unwrap()) };
    ModelProviderClient::new("ward", &provider, &config).unwrap()
}

const FOUR: ScoreQuery<'static> =
    ScoreQuery { inputs: &[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0], shape: [1, 1, 2], classes: 2 };
const SCORES: [f32; 8] = [0.0, 3.0, 0.0, 7.0, 0.0, 11.0, 0.0, 15.0];

#[test]
fn queries_are_answered_over_grpc_and_charged() {
    let folder = tempfile::tempdir().unwrap();
    let (address, seen, keys) = provider(&[MockBehaviour::Answer("1")]);
    let client = client(folder.path(), address);
    assert_eq!(poll_until_done(&client, FOUR).unwrap(), SCORES);
    let shapes: Vec<Vec<u64>> = seen.lock().unwrap().iter().map(|ask| ask.shape.clone()).collect();
    assert_eq!(shapes, [[3, 1, 1, 2], [1, 1, 1, 2]]);
    assert!(keys.lock().unwrap().is_empty(), "it has no key");
    drop(client);
    assert_eq!(used(folder.path(), "ward").unwrap(), 4);
}

#[test]
fn transient_errors_are_retried_and_charged_unless_the_query_was_rejected() {
    for (does, wait, counted) in [
        (MockBehaviour::Fail(Code::ResourceExhausted, Some("7000")), Some(7), 4),
        (MockBehaviour::Fail(Code::ResourceExhausted, Some("-1")), None, 4),
        (MockBehaviour::Fail(Code::Unavailable, Some("2000")), Some(2), 7),
        (MockBehaviour::Fail(Code::Internal, None), None, 7),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (address, seen, _) = provider(&[does, MockBehaviour::Answer("1")]);
        let client = client(folder.path(), address);
        client.begin();
        let later = poll_until_done(&client, FOUR);
        let Err(QueryError::Later { after, why }) = later else { panic!("{does:?}: {later:?}") };
        match wait {
            Some(wait) => assert_eq!(after, Duration::from_secs(wait), "{why}"),
            None => assert!((0.5..=1.0).contains(&after.as_secs_f64()), "{does:?}: {after:?}"),
        }
        assert_eq!(poll_until_done(&client, FOUR).unwrap(), SCORES);
        let seen = seen.lock().unwrap();
        assert_eq!(seen[0], seen[1], "the same request");
        drop(client);
        assert_eq!(used(folder.path(), "ward").unwrap(), counted, "{does:?}");
    }
}

#[test]
fn permanent_errors_are_not_retried() {
    for (does, want) in [
        (MockBehaviour::Fail(Code::Unauthenticated, None), "ward answers Unauthenticated"),
        (MockBehaviour::Fail(Code::InvalidArgument, None), "ward answers InvalidArgument"),
        (MockBehaviour::Shorten, "ward: the response has 3 rows of 2 scores, expected 3 of 2 finite numbers"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (address, _, _) = provider(&[does]);
        let refused = QueryError::Refused(want.into());
        assert_eq!(poll_until_done(&client(folder.path(), address), FOUR), Err(refused));
    }
}

#[test]
fn the_client_still_works_after_an_abandoned_query() {
    let folder = tempfile::tempdir().unwrap();
    let (address, seen, _) =
        provider(&[MockBehaviour::Answer("1"), MockBehaviour::Ponder, MockBehaviour::Answer("2")]);
    let client = client(folder.path(), address);
    client.begin();
    while seen.lock().unwrap().len() < 2 {
        assert_eq!(client.scores(FOUR), Err(UNDER_WAY));
    }
    client.give_up();
    let changed = QueryError::Changed { before: "1".into(), now: "2".into() };
    assert_eq!(poll_until_done(&client, FOUR), Err(changed));
    client.begin();
    assert_eq!(poll_until_done(&client, FOUR).unwrap(), SCORES);
}
