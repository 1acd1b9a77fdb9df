//! Tests runs at sites whose owners approve each run: waiting for decisions, participation, and persistence
//! across restarts.

use masks::FederationSecret;
use proto::{
    event::RunEvent,
    v1::{RunCommand, RunState},
};
use site::{
    Config,
    config::policy::{AllowedRuns, SitePolicy},
    consent::{self, ReviewState},
    secure::SecureConfig,
};
use starling_tests::{
    federation::{TestFederation, TestWorker, TrainerKind},
    operator::TEST_TIMEOUT,
    relay::TestRelay,
    stub_trainers::{CustomModelTrainer, ShrinkTrainer},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

fn require_approval(config: &mut Config) {
    config.policy = SitePolicy { runs: AllowedRuns::Approved, min_records: 1, ..SitePolicy::default() };
}

fn toy() -> TrainerKind {
    TrainerKind::Toy(ShrinkTrainer::default())
}

/// `cohort` holds the keys of `[cohort]` and any further sections.
fn flat(rounds: u64, cohort: &str) -> String {
    format!(
        "name='r'\nrounds={rounds}\nmodel={{kind='flat',parameters=8}}\ndata={{name='digits'}}\n[cohort]\n{cohort}"
    )
}

/// Returns the worker configuration that its owner's commands would use.
fn owner(federation: &TestFederation, worker: &str) -> Config {
    let mut config = Config::new(worker.parse().unwrap());
    config.state_dir = federation.workers_dir().join(worker);
    require_approval(&mut config);
    config
}

async fn until<T>(what: &str, mut found: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(value) = found().await {
            return value;
        }
        assert!(Instant::now() < deadline, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn pending_id(owner: &Config, run: &str) -> Option<String> {
    let mut reviews = consent::list(owner).ok()?.into_iter();
    reviews
        .find(|review| review.run.as_str() == run && review.state == ReviewState::Pending)
        .map(|review| review.id)
}

async fn approve(federation: &TestFederation, worker: &str, run: &str) {
    let owner = owner(federation, worker);
    let id = until("no request is pending", async || pending_id(&owner, run)).await;
    consent::approve(&owner, &id).unwrap();
}

async fn await_reason(federation: &mut TestFederation, run: &str, text: &str) {
    let shows = async || federation.operator.show(run).await.summary.filter(|run| run.reason.contains(text));
    until(text, shows).await;
}

fn cohorts(events: &[RunEvent]) -> Vec<String> {
    let cohort = |event: &RunEvent| match event {
        RunEvent::RoundOpened { cohort, .. } => Some(cohort.join(" ")),
        _ => None,
    };
    events.iter().filter_map(cohort).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_waits_for_each_owner_and_an_extension_asks_again() {
    let mut federation = TestFederation::start().await;
    federation.add("a", toy());
    federation.add_with("b", toy(), require_approval);
    let dir = federation.workers_dir();
    let relay =
        TestRelay::start(&dir, "north", ([127, 0, 0, 1], 0).into(), federation.coordinator.address).await;
    let _relayed = TestWorker::start_with(relay.address, &dir, "north.c", toy(), require_approval);
    federation.wait_for_workers(3).await;
    let waiting = federation.operator.submit(&flat(1, "")).await;
    let run = federation.operator.submit(&flat(2, "")).await;
    await_reason(&mut federation, &run, "waiting for approval by the owners of b, north.c").await;
    approve(&federation, "north.c", &run).await;
    consent::refuse(&owner(&federation, "b"), &run).unwrap();
    let events = federation.operator.wait_until_finished(&run).await;
    assert_eq!(cohorts(&events), ["a north.c"; 2]);
    assert!(events.contains(&RunEvent::ApprovalPending { worker: "b".into() }));
    assert!(events.iter().any(|event| matches!(event, RunEvent::RunRefused { worker, .. } if worker == "b")));

    federation.operator.extend(&run, 1).await.unwrap();
    approve(&federation, "b", &run).await;
    approve(&federation, "north.c", &run).await;
    let events =
        federation.operator.watch(&run, |event| matches!(event, RunEvent::Finished { rounds: 3, .. })).await;
    assert_eq!(cohorts(&events)[2], "a b north.c");

    assert_eq!(federation.operator.state(&waiting).await, RunState::Waiting, "it has blocked no worker");
    let owner = owner(&federation, "b");
    assert!(pending_id(&owner, &waiting).is_some());
    federation.operator.control(&waiting, RunCommand::Cancel).await;
    until("a cancelled run stays listed", async || pending_id(&owner, &waiting).is_none().then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_deadline_a_run_starts_without_the_undecided_who_may_join_and_withdraw() {
    let mut federation = TestFederation::start().await;
    let slow =
        TrainerKind::Toy(ShrinkTrainer { pause: Duration::from_millis(20), ..ShrinkTrainer::default() });
    federation.add("a", slow);
    federation.add_with("b", slow, require_approval);
    federation.wait_for_workers(2).await;
    let run = federation.operator.submit(&flat(1_000_000, "deadline_s=1\n")).await;
    let has_cohort = |size: usize, after: u64| move |event: &RunEvent| matches!(event, RunEvent::RoundOpened { round, cohort, .. } if cohort.len() == size && *round >= after);
    assert_eq!(cohorts(&federation.operator.watch(&run, has_cohort(1, 0)).await), ["a"]);
    await_reason(&mut federation, &run, "waiting for approval by the owners of b").await;
    approve(&federation, "b", &run).await;
    let rounds = cohorts(&federation.operator.watch(&run, has_cohort(2, 0)).await).len();
    consent::refuse(&owner(&federation, "b"), &run).unwrap();
    federation.operator.watch(&run, has_cohort(1, rounds as u64)).await;
    await_reason(&mut federation, &run, "refused by b (this site's owner has refused the run)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_survive_restarts_and_cover_the_tensors_of_a_custom_model() {
    let mut federation = TestFederation::start().await;
    let own = TrainerKind::Own(CustomModelTrainer::new("cnn", 1.0));
    federation.add_with("a", own, require_approval);
    federation.add_with("b", own, require_approval);
    let spec = "name='r'\nrounds=1\nmodel={kind='external',name='cnn'}\ncohort={min_workers=2}\n";
    let run = federation.operator.submit(spec).await;
    approve(&federation, "a", &run).await;
    await_reason(&mut federation, &run, "the owners of b").await;
    federation.workers.remove(0).kill().await;
    let mut federation = federation.restart_coordinator().await;
    federation.add_with("a", own, require_approval);
    await_reason(&mut federation, &run, "the owners of b").await;
    assert_eq!(
        federation.operator.show(&run).await.summary.unwrap().model_digest,
        "",
        "no weights have left"
    );
    approve(&federation, "b", &run).await;
    assert_eq!(cohorts(&federation.operator.wait_until_finished(&run).await), ["a b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_owner_to_approve_a_secure_run_is_in_its_first_round() {
    let mut federation = TestFederation::start().await;
    let mask = |config: &mut Config| config.secure = Some(SecureConfig::new(FederationSecret([7; 32])));
    for name in ["a", "b", "c"] {
        federation.add_with(name, toy(), mask);
    }
    federation.add_with("d", toy(), |config| {
        mask(config);
        require_approval(config);
    });
    federation.wait_for_workers(4).await;
    let run = federation.operator.submit(&flat(1, "min_workers=3\n[secure]\n[evaluation]\nevery=0\n")).await;
    approve(&federation, "d", &run).await;
    assert_eq!(cohorts(&federation.operator.wait_until_finished(&run).await), ["a b c d"]);
}
