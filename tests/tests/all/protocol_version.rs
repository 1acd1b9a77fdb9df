//! A machine of another protocol version is refused when it connects, and its runs wait for the upgrade.

use proto::{
    v1::{ErrorCode, Hello, RunState, coordinator_message::Body, worker_message::Body as WorkerBody},
    version::PROTOCOL_VERSION,
};
use site::config::policy::{AllowedRuns, SitePolicy};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    operator::TEST_TIMEOUT,
    relay::TestRelay,
    scripted_worker::ScriptedWorker,
    stub_trainers::QuadraticTrainer,
};
use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep};

/// Connects with these versions, and returns the text of the refusal.
async fn refusal(address: SocketAddr, name: &str, protocol: u32, relay_protocol: u32) -> String {
    let (worker, datasets) = (name.to_owned(), vec!["digits".to_owned()]);
    let hello = Hello { protocol, relay_protocol, worker, datasets, ..Hello::default() };
    let mut worker = ScriptedWorker::open(address, name, WorkerBody::Hello(hello)).await;
    let Ok(Body::Refusal(refusal)) = worker.next().await else { panic!("{name} is welcome") };
    assert_eq!((refusal.code(), refusal.protocol), (ErrorCode::Incompatible, PROTOCOL_VERSION));
    assert!(worker.next().await.is_err(), "a refused worker receives no job");
    refusal.detail
}

async fn wait_for_reason(federation: &mut TestFederation, run: &str, is_wanted: impl Fn(&str) -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let summary = federation.operator.show(run).await.summary.unwrap();
        if summary.state() == RunState::Waiting && is_wanted(&summary.reason) {
            return;
        }
        assert!(Instant::now() < deadline, "{summary:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn bowl() -> TrainerKind {
    TrainerKind::Bowl(QuadraticTrainer { centre: 0.5, pause: Duration::from_millis(30) })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_refusal_and_the_list_of_workers_name_the_version_and_the_machine_to_upgrade() {
    let mut federation = TestFederation::start().await;
    let address = federation.coordinator.address;
    for (name, protocol, relay, parts) in [
        ("old", 0, 0, ["speaks protocol version 1,", "upgrade worker `old`"]),
        ("new", 99, 0, ["speaks protocol version 99,", "upgrade the coordinator"]),
        ("far", PROTOCOL_VERSION, 1, ["speaks protocol version 1,", "upgrade the relay of `far`"]),
    ] {
        let text = refusal(address, name, protocol, relay).await;
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        let listed = federation.operator.worker(name).await.unwrap();
        assert_eq!((listed.connected, listed.refusal), (false, text));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_behind_a_relay_is_refused_and_listed_too() {
    let mut federation = TestFederation::start().await;
    let (above, dir) = (federation.coordinator.address, federation.workers_dir());
    let relay = TestRelay::start(&dir, "north", ([127, 0, 0, 1], 0).into(), above).await;
    let text = refusal(relay.address, "north.old", 0, 0).await;
    assert!(text.contains("upgrade worker `north.old`"), "{text}");
    assert_eq!(federation.operator.worker("north.old").await.unwrap().refusal, text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_round_closes_without_a_refused_member_even_after_the_deadline() {
    let mut federation = TestFederation::start().await;
    for name in ["a", "b"] {
        federation.add(name, bowl());
    }
    federation.wait_for_workers(2).await;
    let spec = "name='r'\nrounds=10000\n[model]\nkind='flat'\nparameters=10\n[data]\nname='digits'\n\
                [cohort]\nrejoin_s=3\ntimeout_s=4\n";
    let run = federation.operator.submit(spec).await;
    federation.operator.wait_for_commit(&run, 1).await;
    federation.workers.pop().unwrap().kill().await;
    while federation.operator.worker("b").await.unwrap().connected {
        sleep(Duration::from_millis(20)).await;
    }
    refusal(federation.coordinator.address, "b", 0, 0).await;

    wait_for_reason(&mut federation, &run, |reason| reason.contains("the upgrade of b")).await;
    let rounds = federation.operator.metrics(&run).await.len();
    sleep(Duration::from_millis(4_500)).await;
    assert_eq!(federation.operator.metrics(&run).await.len(), rounds);

    federation.add("b", bowl());
    federation.operator.wait_for_commit(&run, rounds as u64 + 1).await;
    let lines = federation.operator.metrics(&run).await;
    assert!(lines.iter().all(|line| line.participants == 2), "{lines:?}");
    assert_eq!(federation.operator.worker("b").await.unwrap().refusal, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgraded_site_whose_owner_must_decide_is_no_longer_asked_to_upgrade() {
    let mut federation = TestFederation::start().await;
    refusal(federation.coordinator.address, "a", 0, 0).await;
    let spec = "name='r'\nrounds=1\n[model]\nkind='flat'\nparameters=10\n[data]\nname='digits'\n\
                [cohort]\nworkers=['a']\nrejoin_s=600\n";
    let run = federation.operator.submit(spec).await;
    wait_for_reason(&mut federation, &run, |reason| reason.contains("the upgrade of a")).await;
    federation.add_with("a", bowl(), |config| {
        config.policy = SitePolicy { runs: AllowedRuns::Approved, ..SitePolicy::default() };
    });
    wait_for_reason(&mut federation, &run, |reason| {
        reason.contains("approval") && !reason.contains("upgrade")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_run_waits_for_a_refused_member_too() {
    let mut federation = TestFederation::start().await;
    for name in ["a", "b"] {
        federation.add(name, bowl());
    }
    federation.wait_for_workers(2).await;
    let spec = "name='r'\nrounds=10000\n[model]\nkind='flat'\nparameters=10\n[data]\nname='digits'\n\
                [cohort]\nrejoin_s=1\n[async]\nkind='fedasync'\n";
    let run = federation.operator.submit(spec).await;
    federation.operator.wait_for_commit(&run, 1).await;
    federation.workers.pop().unwrap().kill().await;
    while federation.operator.worker("b").await.unwrap().connected {
        sleep(Duration::from_millis(20)).await;
    }
    refusal(federation.coordinator.address, "b", 0, 0).await;

    wait_for_reason(&mut federation, &run, |reason| reason.contains("the upgrade of b")).await;
    let rounds = federation.operator.metrics(&run).await.len();
    sleep(Duration::from_millis(1_500)).await;
    assert_eq!(federation.operator.metrics(&run).await.len(), rounds);

    federation.add("b", bowl());
    federation.operator.wait_for_commit(&run, rounds as u64 + 2).await;
}
