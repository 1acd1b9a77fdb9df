//! Tests a site's policy against a mock coordinator: limits, hidden failures and the disclosure record.

use super::*;
use site::disclosures::{Disclosure, DisclosureKind, DisclosureLog};

const LOCAL_NOISE: &str = "[privacy]\nunit='client'\nadjacency='replace_one'\nmechanism='local_gaussian'\n\
    clip_norm=1.0\ndelta=1e-5\nsampling={kind='everyone'}\n";

/// Starts a worker with the data set `d` and the given configuration keys, and accepts its session.
async fn site(keys: &str) -> (MockCoordinator, TempDir, Worker, MockSession) {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let written: Config = toml::from_str(&format!("name = 'w1'\ndata.d.kind = 'digits'\n{keys}")).unwrap();
    let config = Config { coordinator: coordinator.address.clone(), state_dir: dir.path().into(), ..written };
    let worker = Worker::configured(config);
    let session = coordinator.session().await;
    (coordinator, dir, worker, session)
}

fn noised(multiplier: f64) -> String {
    let run = format!("name='r'\nrounds=9\nmodel={{kind='flat',parameters={LENGTH}}}\ndata={{name='d'}}\n");
    RunSpec::from_toml(&format!("{run}{LOCAL_NOISE}noise_multiplier={multiplier:?}")).unwrap().to_json()
}

async fn declined(session: &mut MockSession, assignment: v1::Assignment) -> proto::v1::Decline {
    session.send(CoordinatorBody::Assignment(assignment)).await;
    let Body::Decline(decline) = session.next_message().await else { panic!("not declined") };
    decline
}

fn record(dir: &TempDir) -> Vec<Disclosure> {
    DisclosureLog::new(dir.path()).read().unwrap().map(Result::unwrap).collect()
}

#[tokio::test]
async fn every_failure_leaves_a_guarded_site_as_the_same_sentence() {
    let secure =
        format!("secure = {{ required = false, secret = '{}' }}", masks::FederationSecret([9; 32]).text());
    let budget = "data.other.kind = 'digits'\nbudgets.other = { epsilon = 1.0, delta = 1e-6 }";
    for keys in ["describes_data = false", &secure, budget] {
        let (coordinator, dir, worker, mut session) = site(keys).await;
        let held = coordinator.publish(&model(1.0));
        let panicked = declined(&mut session, assignment(BUG, &held)).await;
        let other_length = declined(&mut session, assignment(0, &v1::VectorRef { length: 5, ..held })).await;
        assert_eq!((panicked.reason, &panicked.detail), (other_length.reason, &other_length.detail));
        let hidden = Some(proto::v1::Cause { code: "hidden".into(), ..Default::default() });
        assert_eq!((&panicked.cause, &other_length.cause), (&hidden, &hidden));
        assert!(!panicked.detail.contains(|c: char| c.is_ascii_digit()), "{}", panicked.detail);
        assert_eq!(record(&dir).pop().unwrap().message, Some(panicked.detail));
        worker.stop().await;
    }
}

#[tokio::test]
async fn too_few_records_give_neither_an_update_nor_scores() {
    let (coordinator, _dir, worker, mut session) = site("policy.min_records = 300001").await;
    let held = coordinator.publish(&model(1.0));
    let decline = declined(&mut session, assignment(0, &held)).await;
    assert!(decline.detail.contains("fewer than 300001 training records"), "{}", decline.detail);
    let mut evaluated = spec("fedavg");
    evaluated.evaluation.federated = true;
    let (run, spec, model) = ("r-1".into(), evaluated.to_json(), Some(held.clone()));
    session
        .send(CoordinatorBody::Evaluate(v1::EvaluationRequest { run, spec, model, ..Default::default() }))
        .await;
    let Body::Evaluation(report) = session.next_message().await else { panic!("no report") };
    let withheld = "its site's policy withholds them (`policy.min_records`)".to_owned();
    assert_eq!(report, v1::EvaluationReport { run: "r-1".into(), withheld, ..Default::default() });
    let token_noise = v1::Assignment { spec: noised(0.001), ..assignment(1, &held) };
    assert!(declined(&mut session, token_noise).await.detail.contains("hides no record"));
    assert!(coordinator.state().offers.is_empty());
    session
        .send(CoordinatorBody::Assignment(v1::Assignment { spec: noised(2.0), ..assignment(2, &held) }))
        .await;
    coordinator.until("the noised update", |state| state.headers.len() == 1).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_round_is_stopped_at_the_time_limit_and_the_worker_continues() {
    let (coordinator, _dir, worker, mut session) = site("policy.round_seconds = 1").await;
    let held = coordinator.publish(&model(1.0));
    let decline = declined(&mut session, assignment(ENDLESS, &held)).await;
    assert!(decline.detail.contains("after 1 s") && decline.detail.contains("round_seconds"), "{decline:?}");
    session.send(CoordinatorBody::Assignment(assignment(0, &held))).await;
    coordinator.until("the next update", |state| state.headers.len() == 1).await;
    worker.stop().await;
}

#[tokio::test]
async fn progress_of_a_private_run_counts_no_steps() {
    let (coordinator, _dir, worker, mut session) = site("").await;
    let held = coordinator.publish(&model(1.0));
    session
        .send(CoordinatorBody::Assignment(v1::Assignment { spec: noised(1.0), ..assignment(ENDLESS, &held) }))
        .await;
    // A step-driven report would arrive before the first timer-driven one.
    let mut progress = v1::Progress::default();
    while progress.phase() != v1::Phase::Training {
        progress = session.progress(Duration::from_secs(30)).await.expect("no report");
    }
    // Stop the worker first, because a failed assertion would otherwise wait for the endless training.
    worker.stop().await;
    assert_eq!((progress.done, progress.due), (1, 0));
}

#[tokio::test]
async fn every_disclosure_is_logged_and_nothing_is_sent_if_logging_fails() {
    let (coordinator, dir, worker, mut session) = site("").await;
    let held = coordinator.publish(&model(1.0));
    session.send(CoordinatorBody::Assignment(assignment(0, &held))).await;
    idle(&mut session, &held).await;
    session
        .send(CoordinatorBody::Assignment(v1::Assignment { spec: noised(1.0), ..assignment(1, &held) }))
        .await;
    coordinator.until("both updates", |state| state.headers.len() == 2).await;
    let lines = record(&dir);
    let kinds: Vec<_> =
        lines.iter().map(|line| (line.kind, line.round.unwrap(), line.epsilon.is_some())).collect();
    let [steps, update, scores] =
        [DisclosureKind::StepCounts, DisclosureKind::Update, DisclosureKind::Scores];
    assert_eq!(kinds, [(steps, 0, false), (update, 0, false), (scores, 0, false), (update, 1, true)]);
    assert_eq!(lines[3].digest.0.to_vec(), coordinator.state().headers[1].digest);
    assert_eq!(lines[3].bytes, 4 * LENGTH as u64);
    let log = DisclosureLog::new(dir.path());
    assert_eq!(std::fs::read_to_string(log.document(&lines[3].run_file)).unwrap(), noised(1.0));

    std::fs::remove_file(log.path()).unwrap();
    std::os::unix::fs::symlink(dir.path().join("missing/record"), log.path()).unwrap();
    let decline = declined(&mut session, assignment(2, &held)).await;
    assert!(decline.detail.contains("disclosure record"), "{}", decline.detail);
    assert_eq!(coordinator.state().offers.len(), 2);
    worker.stop().await;
}

#[tokio::test]
async fn a_failed_run_frees_the_budget_that_it_has_reserved() {
    let (coordinator, _dir, worker, mut session) = site("budgets.d = { epsilon = 3.0, delta = 1e-5 }").await;
    let held = coordinator.publish(&model(1.0));
    let first = v1::Assignment { spec: noised(11.0), ..assignment(0, &held) };
    let second = v1::Assignment { run: "r-2".into(), ..first.clone() };
    session.send(CoordinatorBody::Assignment(first)).await;
    assert!(declined(&mut session, second.clone()).await.detail.contains("reserved for r-1"));
    let reason = v1::AbandonReason::Failed.into();
    session.send(CoordinatorBody::Abandon(v1::Abandon { run: "r-1".into(), round: 0, reason })).await;
    session.send(CoordinatorBody::Assignment(second)).await;
    coordinator.until("the second run's update", |state| state.headers.len() == 2).await;
    worker.stop().await;
}
