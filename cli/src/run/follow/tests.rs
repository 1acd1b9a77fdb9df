//! Tests event formatting, and following a log across a restart of a real coordinator.

use super::*;
use crate::inputs::model_host::EngineHost;
use std::{collections::BTreeMap, net::SocketAddr, path::Path, sync::Arc};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[test]
fn events_keep_unknown_fields_from_a_newer_coordinator() {
    let event = |body: &str| LoggedEvent::new(&v1::Event { sequence: 4, time_ms: 9, body: body.into() });
    let known = event(r#"{"event":"paused"}"#);
    assert_eq!(known.event, Some(RunEvent::Paused {}));
    assert_eq!(known.json().to_string(), r#"{"event":"paused","sequence":4,"time_ms":9}"#);
    let newer = event(r#"{"event":"moved","where":"b"}"#);
    assert_eq!(newer.event, None);
    assert_eq!(newer.json()["where"], "b");
    assert!(newer.line().contains("moved"));
    assert_eq!(event("no json").json()["body"], "no json");
}

#[test]
fn the_run_outcome_determines_the_exit_code() {
    assert_eq!(run_outcome("a", &RunEvent::Cancelled {}).unwrap_err().code, FailureCode::Failed);
    let failed = run_outcome("a", &RunEvent::Failed { reason: "disk".into(), cause: None }).unwrap_err();
    assert!(failed.message.contains("disk; if the run file is at fault, change it"), "{failed}");
    let reason = "its state is lost; `starling run submit FILE --from a`".to_owned();
    let outcome = run_outcome(
        "a",
        &RunEvent::Failed { reason: reason.clone(), cause: Some(causes::Code::FileLost.into()) },
    )
    .unwrap_err();
    assert_eq!(outcome.message, format!("run a failed: {reason}"), "one way out is enough");
    let model_digest = proto::digest::Digest::hash(b"");
    run_outcome("a", &RunEvent::Finished { rounds: 1, model_digest, reason: None, best: None }).unwrap();
}

#[test]
fn a_late_event_does_not_clear_the_run_outcome() {
    let late = || RunEvent::UpdateRejected {
        round: 3,
        worker: "w".into(),
        reason: "stale".into(),
        detail: "the run is over".into(),
    };
    let outcome = |events: Vec<RunEvent>| events.into_iter().map(Some).fold(None, end_after);
    assert_eq!(outcome(vec![late(), RunEvent::Cancelled {}, late()]), Some(RunEvent::Cancelled {}));
    assert_eq!(outcome(vec![RunEvent::Cancelled {}, RunEvent::Resumed { round: 3 }, late()]), None);
}

type Serving = tokio::task::JoinHandle<Result<(), ::coordinator::ServeError>>;

/// Starts a coordinator that serves until `stop` is cancelled.
async fn serve(folder: &Path, address: SocketAddr, stop: CancellationToken) -> (SocketAddr, Serving) {
    let config = ::coordinator::Config { data_dir: folder.to_owned(), ..::coordinator::Config::default() };
    let host = Arc::new(EngineHost::new(BTreeMap::new(), BTreeMap::new(), 1));
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap();
    (
        address,
        tokio::spawn(::coordinator::run_coordinator(config, host, listener, None, stop.cancelled_owned())),
    )
}

#[tokio::test]
async fn a_restart_of_the_coordinator_loses_no_event() {
    let folder = tempfile::tempdir().unwrap();
    let stop = CancellationToken::new();
    let (address, first) = serve(folder.path(), SocketAddr::from(([127, 0, 0, 1], 0)), stop.clone()).await;
    let url = format!("http://{address}");
    let target = CoordinatorTarget { coordinator: url, identity: None, insecure: false };
    let spec = "name = \"a\"\nrounds = 1\n[model]\nkind = \"flat\"\nparameters = 3\n[data]\nname = \"x\"\n";
    let run = OperatorConnection::connect(&target).await.unwrap().submit(spec.to_owned()).await.unwrap();
    let (sender, mut seen) = mpsc::unbounded_channel();
    let follower = tokio::spawn({
        let (target, run) = (target.clone(), run.id.clone());
        async move {
            let each = |what: RunNotice<'_>| {
                let text = match what {
                    RunNotice::Event(logged) => logged.sequence.to_string(),
                    RunNotice::Lost(_) => "lost".to_owned(),
                    RunNotice::Back => "back".to_owned(),
                    RunNotice::Restored { .. } => "restored".to_owned(),
                };
                sender.send(text).map_err(CommandError::internal)
            };
            follow(&target, &run, 0, each).await
        }
    });
    let mut all = vec![seen.recv().await.unwrap()];
    stop.cancel();
    while all.last().unwrap() != "lost" {
        all.push(seen.recv().await.unwrap());
    }
    first.await.unwrap().unwrap();
    serve(folder.path(), address, CancellationToken::new()).await;
    let mut operator = OperatorConnection::connect(&target).await.unwrap();
    operator.control("a", v1::RunCommand::Cancel).await.unwrap();
    assert_eq!(follower.await.unwrap().unwrap(), RunEvent::Cancelled {});
    while let Some(text) = seen.recv().await {
        all.push(text);
    }
    let (events, others): (Vec<String>, Vec<String>) =
        all.into_iter().partition(|text| text.parse::<u64>().is_ok());
    assert_eq!(others, ["lost", "back"]);
    let want: Vec<String> = (0..events.len()).map(|sequence| sequence.to_string()).collect();
    assert_eq!(events, want, "every event once, in order");
    assert!(events.len() >= 2);
}
