//! Tests what a worker sends under secure aggregation, and when, against a mock coordinator.

use super::*;
use masks::{
    FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, RoundParameters, WordWidth, WorkerSigningKey,
};
use proto::secure;
use site::config::secure::SecureConfig;
use spec::SecureSpec;

/// Starts a worker that has the federation secret.
fn masking(coordinator: &MockCoordinator, dir: &Path) -> Worker {
    let secure = Some(SecureConfig::new(FederationSecret([9; 32])));
    Worker::configured(Config { secure, ..config(coordinator, dir) })
}

/// Builds round 0 of a secure run, with a model whose updates fit the fixed-point range.
fn secure_assignment(coordinator: &MockCoordinator) -> v1::Assignment {
    let mut spec = spec("fedavg");
    spec.secure = Some(SecureSpec::default());
    v1::Assignment { spec: spec.to_json(), ..assignment(0, &coordinator.publish(&model(1e-4))) }
}

async fn introduction(session: &mut MockSession) -> KeyAnnouncement {
    session.send(CoordinatorBody::Introduce(v1::Introduce { run: "r-1".into() })).await;
    let Body::Introduction(introduced) = session.next_message().await else { panic!("no introduction") };
    secure::parse_introduction(&introduced).unwrap()
}

/// Builds a masking group of the worker and two others.
fn members(worker: KeyAnnouncement, assignment: &v1::Assignment) -> v1::Mask {
    let other = |name: &str, seed: u8| {
        KeyAnnouncement::new("r-1", name, &MaskKey::new([seed; 32]), &WorkerSigningKey::new(&[seed; 32]))
    };
    let terms = RoundParameters {
        run: "r-1".into(),
        round: assignment.round,
        task: secure::assignment_digest(assignment).unwrap(),
        width: WordWidth::Bits64,
        length: spec("fedavg").ring_length(spec("fedavg").make_algorithm().unwrap().as_ref(), LENGTH) as u64,
        min_updates: 3,
    };
    secure::mask_message(&MaskingGroup::new(terms, vec![worker, other("w2", 2), other("w3", 3)]).unwrap())
}

#[tokio::test]
async fn a_masked_upload_has_constant_metadata_and_the_same_bytes_after_a_restart() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let assignment = secure_assignment(&coordinator);
    let mut trained = 0;
    for offers in 1..=2 {
        let worker = masking(&coordinator, dir.path());
        let mut session = coordinator.session().await;
        let members = members(introduction(&mut session).await, &assignment);
        session.send(CoordinatorBody::Assignment(assignment.clone())).await;
        session.send(CoordinatorBody::Mask(members)).await;
        coordinator.until("a masked update", |state| state.headers.len() == offers).await;
        trained += worker.trained();
        worker.stop().await;
    }
    assert_eq!(trained, 1);
    let state = coordinator.state();
    let header = &state.headers[0];
    assert_eq!(*header, state.headers[1]);
    let metadata = (header.examples, header.steps, header.lr, header.train_loss, header.seconds);
    assert_eq!(metadata, (1, 1, 0.5, 0.0, 0.0));
    let names: Vec<&str> = header.vectors.iter().map(|vector| vector.name.as_str()).collect();
    assert_eq!(names, ["ring", "sealed"]);
}

#[tokio::test]
async fn an_update_for_a_different_task_is_not_uploaded() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&coordinator, dir.path());
    let mut session = coordinator.session().await;
    let assignment = secure_assignment(&coordinator);
    let others = v1::Assignment { lr: 0.25, ..assignment.clone() };
    let members = members(introduction(&mut session).await, &others);
    session.send(CoordinatorBody::Assignment(assignment)).await;
    session.send(CoordinatorBody::Mask(members)).await;
    let Body::Decline(decline) = session.next_message().await else { panic!("not declined") };
    assert!(decline.detail.contains("names a different task"), "{}", decline.detail);
    assert!(coordinator.state().offers.is_empty());
    worker.stop().await;
}

#[tokio::test]
async fn without_the_secret_a_secure_run_is_declined_with_advice() {
    let (coordinator, _dir, worker, mut session) = bed().await;
    for order in [
        CoordinatorBody::Introduce(v1::Introduce { run: "r-1".into() }),
        CoordinatorBody::Assignment(secure_assignment(&coordinator)),
    ] {
        session.send(order).await;
        let Body::Decline(decline) = session.next_message().await else { panic!("not declined") };
        assert_eq!(decline.reason(), DeclineReason::Secure);
        assert!(decline.detail.contains("`starling worker secret`"), "{}", decline.detail);
    }
    worker.stop().await;
}

#[tokio::test]
async fn an_unmasked_run_is_declined_by_an_owner_with_a_secret() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&coordinator, dir.path());
    let mut session = coordinator.session().await;
    session.send(CoordinatorBody::Assignment(assignment(0, &coordinator.publish(&model(1.0))))).await;
    let Body::Decline(decline) = session.next_message().await else { panic!("not declined") };
    assert_eq!((decline.reason(), worker.trained()), (DeclineReason::Secure, 0));
    worker.stop().await;
}

#[tokio::test]
async fn keys_of_a_failed_run_are_erased() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&coordinator, dir.path());
    let mut session = coordinator.session().await;
    introduction(&mut session).await;
    let key = dir.path().join("secure/r-1.key");
    assert!(key.exists());
    let reason = v1::AbandonReason::Failed.into();
    session.send(CoordinatorBody::Abandon(v1::Abandon { run: "r-1".into(), round: 0, reason })).await;
    coordinator.until("the end of the key", |_| !key.exists()).await;
    worker.stop().await;
}

#[tokio::test]
async fn a_noise_share_is_not_uploaded_again_under_another_history() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&coordinator, dir.path());
    let mut session = coordinator.session().await;
    let spec = RunSpec::from_toml(&format!(
        "name='r'\nrounds=1\nmodel={{kind='flat',parameters={LENGTH}}}\ndata={{name='d'}}\n[secure]\n\
         [cohort]\npopulation=3\nmin_updates=3\n[privacy]\nunit='client'\nadjacency='zero_out'\n\
         mechanism='skellam'\nleast_shares=2\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={{kind='everyone'}}"
    ))
    .unwrap();
    let length = spec.ring_length(spec.make_algorithm().unwrap().as_ref(), LENGTH) as u64;
    let assignment = v1::Assignment { spec: spec.to_json(), ..secure_assignment(&coordinator) };
    for history in [1, 2] {
        session.send(CoordinatorBody::Welcome(v1::Welcome { history, ..v1::Welcome::default() })).await;
        let members = v1::Mask { length, ..members(introduction(&mut session).await, &assignment) };
        session.send(CoordinatorBody::Mask(members)).await;
        // Steps are answered in order, so the worker has accepted the members by now.
        introduction(&mut session).await;
        session.send(CoordinatorBody::Assignment(assignment.clone())).await;
        coordinator.until("the first upload", |state| !state.headers.is_empty()).await;
        if history == 1 {
            // Ends the job and keeps its update, as a pause does.
            let reason = v1::AbandonReason::Paused.into();
            session.send(CoordinatorBody::Abandon(v1::Abandon { run: "r-1".into(), round: 0, reason })).await;
        }
    }
    let Body::Decline(decline) = session.next_message().await else { panic!("not declined") };
    assert_eq!(decline.reason(), DeclineReason::Secure, "{}", decline.detail);
    assert_eq!((worker.trained(), coordinator.state().headers.len()), (1, 1));
    worker.stop().await;
}

#[tokio::test]
async fn a_noised_update_with_a_residual_is_charged_even_if_it_is_never_uploaded() {
    let mut coordinator = MockCoordinator::start().await;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&coordinator, dir.path());
    let mut session = coordinator.session().await;
    let spec = RunSpec::from_toml(&format!(
        "name='r'\nrounds=2\nmodel={{kind='flat',parameters={LENGTH}}}\ndata.name='d'\nsecure={{}}\n\
         compression={{kind='random-k',ratio=0.1}}\n[privacy]\nunit='client'\nadjacency='replace_one'\n\
         mechanism='local_gaussian'\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling.kind='everyone'"
    ))
    .unwrap();
    introduction(&mut session).await;
    // Without a masking group, the worker trains but cannot upload.
    let assignment = v1::Assignment { spec: spec.to_json(), ..secure_assignment(&coordinator) };
    session.send(CoordinatorBody::Assignment(assignment)).await;
    let ledger = || std::fs::read_to_string(dir.path().join("ledger/d.jsonl")).unwrap_or_default();
    coordinator.until("the charge", |_| ledger().contains("r-1")).await;
    assert!(coordinator.state().offers.is_empty());
    worker.stop().await;
}

#[tokio::test]
async fn a_restarted_worker_answers_no_request_of_a_former_leader() {
    let (mut former, mut leader) = (MockCoordinator::start().await, MockCoordinator::start().await);
    let unmask = CoordinatorBody::Open(proto::v1::Open { run: "r-1".into(), ..Default::default() });
    let introduce = CoordinatorBody::Introduce(v1::Introduce { run: "r-2".into() });
    *former.state() = MockState { epoch: 7, after_welcome: vec![introduce, unmask], ..MockState::default() };
    leader.state().epoch = 8;
    let dir = tempfile::tempdir().unwrap();
    let worker = masking(&leader, dir.path());
    introduction(&mut leader.session().await).await;
    worker.stop().await;

    let worker = masking(&former, dir.path());
    assert!(former.session().await.ends_unanswered().await);
    worker.stop().await;

    // The former leader is listed first and still claims to lead.
    leader.address = format!("{},{}", former.address, leader.address);
    let worker = masking(&leader, dir.path());
    introduction(&mut leader.session().await).await;
    worker.stop().await;
    assert_eq!(["r-1", "r-2"].map(|run| site::secure::has_keys(dir.path(), run)), [true, false]);
}
