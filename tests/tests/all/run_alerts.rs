//! Tests that a run reports workers that are shut out or busy, missing metrics and overlapping shards.

use causes::{Cause, Code};
use proto::{
    alert::AlertKind,
    event::RunEvent,
    v1::{Decline, DeclineReason, RunAlert, RunCommand, RunState, worker_message::Body},
};
use site::config::policy::SitePolicy;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    operator::TEST_TIMEOUT,
    scripted_worker::ScriptedWorker,
    stub_trainers::{QuadraticTrainer, ShrinkTrainer},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FLAT: &str = "model={kind='flat',parameters=8}\ndata={name='digits'}\n";
const PARTITIONED: &str = "name='r'\nrounds=2\nmodel={kind='linear'}\ndata={name='digits',partition={kind='iid'}}\nlocal={steps=1}\n";
const PRIVATE: &str = "[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\nclip_norm=0.5\n\
    delta=1e-5\nnoise_multiplier=2.0\n";

pub(crate) fn engine(index: usize, of: usize) -> TrainerKind {
    TrainerKind::Engine { share: (index, of), threads: 1 }
}

pub(crate) fn alerts_in(events: &[RunEvent]) -> Vec<&RunAlert> {
    events
        .iter()
        .filter_map(|event| if let RunEvent::Alert { alert, .. } = event { Some(alert) } else { None })
        .collect()
}

/// Waits for the first alert of this kind in the run's log.
pub(crate) async fn logged_alert(federation: &mut TestFederation, run: &str, kind: AlertKind) -> RunAlert {
    let is_wanted = |event: &RunEvent| matches!(event, RunEvent::Alert { alert, .. } if alert.is(kind));
    alerts_in(&federation.operator.watch(run, is_wanted).await).pop().unwrap().clone()
}

async fn wait_until_no_alert(federation: &mut TestFederation, run: &str) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while let Some(alert) = federation.operator.show(run).await.alerts.pop() {
        assert!(Instant::now() < deadline, "{alert:?}");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_lost_its_state_is_shut_out_until_the_remedy_is_applied() {
    let mut federation = TestFederation::start().await;
    let trainer = TrainerKind::Bowl(QuadraticTrainer { centre: 1.0, pause: Duration::from_millis(10) });
    federation.add("a", trainer);
    federation.add("b", trainer);
    let spec =
        format!("name='r'\nrounds=100000\n{FLAT}algorithm={{kind='scaffold'}}\ncohort={{min_workers=2}}");
    let run = federation.operator.submit(&spec).await;
    federation.operator.wait_for_commit(&run, 1).await;
    federation.workers.remove(1).kill().await;
    let empty = federation.workers_dir().join("new-disk");
    federation.add_with("b", trainer, |config| config.state_dir = empty);

    let alert = logged_alert(&mut federation, &run, AlertKind::WorkerExcluded).await;
    assert_eq!(alert.detail, "worker `b` is shut out: its client state is lost");
    assert!(alert.remedy.contains("`starling run resume r-1 --reset-client-state`"), "{alert:?}");
    let detail = federation.operator.show(&run).await;
    let summary = detail.summary.unwrap();
    assert_eq!((detail.alerts, summary.reason.as_str()), (vec![alert], "shut out: b"));

    federation.operator.wait_for_commit(&run, summary.committed + 2).await;
    federation.operator.control(&run, RunCommand::Pause).await;
    let resumed = federation.operator.reset_states(&run).await.committed;
    let is_back = |event: &RunEvent| matches!(event, RunEvent::RoundCommitted { round, participants: 2, .. } if *round >= resumed);
    let events = federation.operator.watch(&run, is_back).await;
    assert_eq!(alerts_in(&events).len(), 1, "a lasting condition is logged once: {events:?}");
    wait_until_no_alert(&mut federation, &run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_of_lost_state_that_arrives_after_the_reset_is_ignored() {
    let mut federation = TestFederation::start().await;
    let mut worker = ScriptedWorker::join(federation.coordinator.address, "a").await;
    let run =
        federation.operator.submit(&format!("name='r'\nrounds=9\n{FLAT}algorithm={{kind='ditto'}}")).await;
    worker.complete_round().await;
    let round = worker.assignment().await.round;
    federation.operator.control(&run, RunCommand::Pause).await;
    federation.operator.reset_states(&run).await;
    let opened = std::cell::Cell::new(0);
    let is_reopened = |event: &RunEvent| {
        opened.set(opened.get() + usize::from(matches!(event, RunEvent::RoundOpened { .. })));
        opened.get() == 3
    };
    federation.operator.watch(&run, is_reopened).await;
    // The messages of a session stay in order, so the second one shows that the first was handled.
    for (code, detail) in
        [(Code::ClientStateLost, "the state is lost"), (Code::StateUnusable, "another cause")]
    {
        let cause = Some((&Cause::from(code)).into());
        let reason = DeclineReason::State.into();
        let decline =
            Decline { run: run.clone(), round, reason, detail: detail.into(), cause, ..Decline::default() };
        worker.send_message(Body::Decline(decline)).await;
    }
    let alert = logged_alert(&mut federation, &run, AlertKind::WorkerExcluded).await;
    assert!(alert.detail.contains("another cause"), "{alert:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_worker_is_shut_out_of_later_runs_until_it_is_released() {
    let mut federation = TestFederation::start().await;
    let mut worker = ScriptedWorker::join(federation.coordinator.address, "a").await;
    let spec = format!("name='r'\nrounds=9\n{FLAT}");
    let mut other = ScriptedWorker::join(federation.coordinator.address, "b").await;
    federation.operator.submit(&format!("{spec}cohort={{min_workers=2}}")).await;
    for _ in 0..3 {
        let assignment = worker.assignment().await;
        worker.send(worker.update(&assignment, &[f32::NAN; 8])).await;
        other.complete_round().await;
    }
    worker.notice().await;
    let run = federation.operator.submit(&spec).await;
    let alert = logged_alert(&mut federation, &run, AlertKind::WorkerExcluded).await;
    assert_eq!(alert.remedy, "`starling worker release a` readmits it");
    federation.operator.release("a").await;
    wait_until_no_alert(&mut federation, &run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_runs_own_thresholds_quarantine_a_worker_only_in_that_run() {
    let mut federation = TestFederation::start().await;
    let mut worker = ScriptedWorker::join(federation.coordinator.address, "a").await;
    let spec = format!("name='r'\nrounds=1\n{FLAT}");
    let strict =
        federation.operator.submit(&format!("{spec}vetting={{max_norm=0.1,quarantine_after=1}}")).await;
    let assignment = worker.assignment().await;
    worker.send(worker.update(&assignment, &[1.0; 8])).await;
    assert!(worker.notice().await.starts_with(&format!("quarantined in run {strict}")));
    let other = federation.operator.submit(&spec).await;
    worker.complete_round().await;
    federation.operator.wait_until_finished(&other).await;
    assert!(!federation.operator.worker("a").await.unwrap().quarantined);
    assert!(federation.operator.show(&strict).await.alerts[0].detail.contains("quarantined"));
    federation.operator.release("a").await;
    wait_until_no_alert(&mut federation, &strict).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until the delay is long enough to be reported"]
async fn a_waiting_run_names_the_run_that_occupies_its_worker_unless_that_cohort_is_secret() {
    let mut federation = TestFederation::start().await;
    let endless =
        TrainerKind::Toy(ShrinkTrainer { pause: Duration::from_mins(1), ..ShrinkTrainer::default() });
    federation.add("a", endless);
    federation.add("b", endless);
    federation.wait_for_workers(2).await;
    let secret =
        format!("cohort={{workers=['b'],population=2}}\n{PRIVATE}sampling={{kind='poisson',rate=0.999999}}");
    let mut runs = Vec::new();
    for (name, keys) in [("secret", secret.as_str()), ("long", "cohort={workers=['a']}"), ("short", "")] {
        let run = federation.operator.submit(&format!("name='{name}'\nrounds=2\n{FLAT}{keys}")).await;
        federation.operator.watch(&run, |event| matches!(event, RunEvent::RoundOpened { .. })).await;
        sleep(Duration::from_millis(10)).await;
        runs.push(run);
    }
    let (long, short) = (&runs[1], &runs[2]);
    let alert = logged_alert(&mut federation, short, AlertKind::WorkerBusy).await;
    assert_eq!((alert.worker.as_str(), &alert.other_run), ("a", long));
    let detail = federation.operator.show(short).await;
    assert_eq!(detail.alerts, [alert], "`b` is busy too, but that would reveal that it was sampled");
    assert_eq!(detail.summary.unwrap().reason, "waiting for worker `a`, which is busy with run long-2");
    assert_eq!(federation.operator.show(long).await.alerts, []);
    federation.operator.control(long, RunCommand::Pause).await;
    wait_until_no_alert(&mut federation, short).await;
    // In this order, no worker starts another job, which would delay the end of the test.
    for run in runs.iter().rev() {
        federation.operator.control(run, RunCommand::Cancel).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withheld_scores_are_explained_once_as_far_as_each_policy_allows() {
    let mut federation = TestFederation::start().await;
    // Each worker has 80 training records and 20 held-out records in 10 classes.
    let policy = |min_records| SitePolicy { min_records, ..SitePolicy::for_demo() };
    federation.add_with("guarded", engine(0, 3), |config| {
        (config.policy, config.describes_data) = (policy(30), false);
    });
    federation.add_with("rare", engine(1, 3), |config| config.policy = policy(10));
    federation.add_with("small", engine(2, 3), |config| config.policy = policy(30));
    let keys = "cohort={min_workers=3}\nevaluation={federated=true,details=true}";
    let run = federation.operator.submit(&format!("{PARTITIONED}{keys}")).await;
    let events = federation.operator.wait_until_finished(&run).await;
    let alerts = alerts_in(&events);
    let [classes, single, partial, guarded, small] = alerts[..] else { panic!("{events:#?}") };
    assert!(single.detail.contains("report_metrics") && partial.detail.contains("policy.min_records"));
    assert!(
        classes.detail.starts_with("per-class results leave out 1 of 1 workers") && classes.worker.is_empty()
    );
    assert_eq!(
        guarded.detail,
        "worker `guarded` reported no scores: this site cannot do the job; its owner finds the cause in the worker's log"
    );
    assert_eq!(
        small.detail,
        "worker `small` reported no scores: its site's policy withholds them (`policy.min_records`)"
    );
    let mut federation = federation.restart_coordinator().await;
    assert_eq!(federation.operator.show(&run).await.alerts.iter().collect::<Vec<_>>(), alerts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_shards_are_reported_before_the_first_round() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&format!("{PARTITIONED}cohort={{min_workers=3}}")).await;
    for (name, trainer) in [("a", engine(0, 2)), ("b", engine(0, 2)), ("c", engine(1, 3))] {
        federation.add(name, trainer);
    }
    let events = federation.operator.watch(&run, |event| matches!(event, RunEvent::RoundOpened { .. })).await;
    let text: String = alerts_in(&events).iter().map(|alert| alert.message()).collect();
    assert!(text.contains("`a` and `b` both have `[shard]` index 0 of 2"), "{events:#?}");
    assert!(text.contains("disagree on `of`") && text.contains("`c` has 3"), "{events:#?}");
    federation.operator.wait_until_finished(&run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_run_refuses_overlapping_shards_at_submission_and_when_a_worker_joins() {
    let mut federation = TestFederation::start().await;
    let spec =
        format!("{PARTITIONED}cohort={{min_workers=2,population=2}}\n{PRIVATE}sampling={{kind='everyone'}}");
    federation.add("a", engine(0, 2));
    federation.wait_for_workers(1).await;
    let run = federation.operator.submit(&spec).await;
    federation.operator.watch(&run, |event| matches!(event, RunEvent::Waiting { eligible: 1, .. })).await;
    federation.add("b", engine(0, 2));
    let alert = logged_alert(&mut federation, &run, AlertKind::WorkerExcluded).await;
    assert!(
        alert.worker == "b" && alert.detail.contains("`a` joined this private run with index 0"),
        "{alert:?}"
    );
    assert_eq!(federation.operator.state(&run).await, RunState::Waiting);
    let rejection = federation.operator.expect_rejection(&spec).await;
    assert!(rejection.contains("`a` and `b` both have `[shard]` index 0 of 2"), "{rejection}");

    // Correcting either worker resolves the conflict.
    federation.workers.remove(0).kill().await;
    federation.add("a", engine(1, 2));
    federation.operator.wait_until_finished(&run).await;
    assert_eq!(federation.operator.show(&run).await.alerts, []);
}
