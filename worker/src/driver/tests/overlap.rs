//! Tests that a worker trains during its transfers, and uses that work only for the round that it expected.

use super::*;

fn assign(coordinator: &MockCoordinator, round: u64, committed: Option<u64>, lr: f32) -> CoordinatorBody {
    let mut spec = spec("diloco");
    spec.algorithm.params.insert("overlap".into(), true.into());
    (spec.rounds, spec.local.lr) = (1_000, 0.5);
    let w = coordinator.publish(&model(1.0 + round as f32));
    CoordinatorBody::Assignment(v1::Assignment {
        spec: spec.to_json(),
        committed,
        lr,
        ..assignment(round, &w)
    })
}

/// Returns a worker that has uploaded `round` and has started the next round without an assignment.
async fn after_round(round: u64) -> (MockCoordinator, TempDir, Worker, MockSession) {
    let (coordinator, dir, worker, session) = bed().await;
    session.send(assign(&coordinator, round, None, 0.5)).await;
    coordinator.until("the next local run", |state| state.headers.len() == 1 && worker.trained() == 2).await;
    (coordinator, dir, worker, session)
}

#[tokio::test]
async fn the_next_model_is_downloaded_during_training_and_other_jobs_interrupt_it() {
    let (coordinator, _dir, worker, mut session) = after_round(ENDLESS - 1).await;
    let closed =
        |round, included| CoordinatorBody::Closed(v1::RoundClosed { run: "r-1".into(), round, included });
    session.send(closed(ENDLESS - 1, true)).await;
    session.send(assign(&coordinator, ENDLESS, Some(ENDLESS - 1), 0.5)).await;
    coordinator.until("the download", |state| state.fetches.len() == 2).await;
    while session.progress(Duration::from_secs(20)).await.unwrap().phase() != v1::Phase::Training {}
    assert_eq!(worker.trained(), 2, "the local run was restarted");
    session.send(closed(ENDLESS, false)).await;
    idle(&mut session, &coordinator.publish(&model(1.0))).await;
    worker.stop().await;

    let (coordinator, _dir, worker, mut session) = after_round(ENDLESS - 1).await;
    idle(&mut session, &coordinator.publish(&model(1.0))).await;
    worker.stop().await;
}

#[tokio::test]
async fn work_done_ahead_is_used_only_for_the_expected_assignment() {
    // The assignment's round, last accepted round and learning rate; then the expected behaviour.
    for (round, committed, lr, is_reused, starts_from_received) in [
        (1, Some(0), 0.5, true, false),
        (1, Some(0), 0.25, false, false),
        (1, None, 0.5, false, true),
        (2, Some(0), 0.5, false, true),
    ] {
        let (coordinator, _dir, worker, mut session) = after_round(0).await;
        session.send(assign(&coordinator, round, committed, lr)).await;
        idle(&mut session, &coordinator.publish(&model(1.0))).await;
        assert_eq!(worker.trained(), if is_reused { 3 } else { 4 });
        let digest = coordinator.state().headers[1].digest.clone();
        assert_eq!(digest == halved(&model(1.0 + round as f32)).1, starts_from_received);
        worker.stop().await;
    }
}

#[tokio::test]
async fn a_failure_in_the_background_is_reported_when_its_round_is_assigned() {
    let (coordinator, _dir, worker, mut session) = after_round(BUG - 1).await;
    session.send(assign(&coordinator, BUG, Some(BUG - 1), 0.5)).await;
    let Body::Decline(decline) = session.next_message().await else { panic!("no decline") };
    assert_eq!((decline.round, decline.reason()), (BUG, DeclineReason::Training));
    worker.stop().await;
}

#[tokio::test]
async fn a_background_run_that_exceeds_the_time_limit_is_not_repeated() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&coordinator, dir.path());
    config.policy = toml::from_str("round_seconds = 1").unwrap();
    let worker = Worker::configured(config);
    let mut session = coordinator.session().await;
    session.send(assign(&coordinator, ENDLESS - 1, None, 0.5)).await;
    coordinator.until("the upload", |state| state.headers.len() == 1).await;
    session.send(assign(&coordinator, ENDLESS, Some(ENDLESS - 1), 0.5)).await;
    let Body::Decline(decline) = session.next_message().await else { panic!("no decline") };
    assert!(decline.detail.contains("policy.round_seconds"), "{decline:?}");
    assert_eq!(worker.trained(), 2);
    worker.stop().await;
}
