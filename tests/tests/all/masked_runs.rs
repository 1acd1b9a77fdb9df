//! Tests secure aggregation with failing coordinators and workers. No round may be unmasked twice, and no
//! round may wait indefinitely.

use bytes::Bytes;
use futures::future::join_all;
use masks::{
    FederationSecret, KeyAnnouncement, MaskKey, Participant, UploadSecret, WorkerKeys, WorkerSigningKey,
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use proto::{
    chunk::chunks,
    digest::Digest,
    event::RunEvent,
    secure::{self, RING, SEALED},
    v1::{self, ElementType, RunCommand, coordinator_message::Body, worker_message::Body as WorkerBody},
};
use site::secure::{KnownWorkers, SecureConfig};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    operator::TEST_TIMEOUT,
    scripted_worker::{RawUpload, ScriptedWorker, UploadOutcome},
    stub_trainers::{QuadraticTrainer, ShrinkTrainer},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};
use tokio::time::sleep;

const NAMES: [&str; 3] = ["w0", "w1", "w2"];
const SECRET: FederationSecret = FederationSecret([7; 32]);
const PARAMETERS: usize = 20;

/// Configures a worker to support secure aggregation without requiring it.
fn mask(config: &mut site::Config) {
    config.secure = Some(SecureConfig { required: false, ..SecureConfig::new(SECRET) });
}

/// Returns a run file for a flat model with secure aggregation. `rest` continues the `[cohort]` section.
fn flat(rounds: u64, rest: &str) -> String {
    format!(
        "name='s'\nrounds={rounds}\nseed=3\n[model]\nkind='flat'\nparameters={PARAMETERS}\n[data]\nname='digits'\n\
         [evaluation]\nevery=0\n[secure]\n[cohort]\nmin_workers=3\n{rest}"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn personal_parts_change_no_model_when_updates_are_masked() {
    let mut federation = TestFederation::start().await;
    for (index, name) in NAMES.into_iter().enumerate() {
        let trainer = TrainerKind::Engine { share: (index, NAMES.len()), threads: 1 };
        federation.add_with(name, trainer, mask);
    }
    for (algorithm, personal) in
        [("scaffold", "tensors=['fc1.*']"), ("fedavg", "tensors=['*.bias']\norder='alternate'\nsteps=2")]
    {
        let spec = format!(
            "name='p'\nrounds=3\nseed=5\n[model]\nkind='mlp'\nhidden=[8]\n[data]\nname='digits'\n\
             [algorithm]\nkind='{algorithm}'\n[local]\nsteps=4\nbatch=10\nlr=0.05\n[evaluation]\nevery=0\n\
             [cohort]\nmin_workers=3\nmin_updates=3\n[personal]\n{personal}\n"
        );
        let mut digests = Vec::new();
        for secure in ["", "[secure]\n"] {
            let run = federation.operator.submit(&format!("{spec}{secure}")).await;
            federation.operator.wait_until_finished(&run).await;
            digests.push(federation.operator.digests(&run).await);
        }
        assert_eq!(digests[0], digests[1], "{algorithm}");
        assert_eq!(digests[0].iter().collect::<BTreeSet<_>>().len(), 3, "each round has changed the model");
    }
}

/// Starts three workers with different optima and 10 examples each.
async fn bowls() -> TestFederation {
    let mut federation = TestFederation::start().await;
    for (index, name) in NAMES.into_iter().enumerate() {
        let bowl = QuadraticTrainer { centre: index as f32, pause: Duration::ZERO };
        federation.add_with(name, TrainerKind::Bowl(bowl), mask);
    }
    federation
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn masked_32_bit_sums_match_an_unmasked_run_when_the_bounds_allow() {
    let mut federation = bowls().await;
    let mut digests = BTreeSet::new();
    for section in ["", "[secure]\n", "[secure]\nbits=32\nrange=4.0\nweight=10\n"] {
        let run = federation.operator.submit(&flat(3, "").replace("[secure]\n", section)).await;
        federation.operator.wait_until_finished(&run).await;
        digests.insert(federation.operator.digests(&run).await);
    }
    assert_eq!(digests.len(), 1, "{digests:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_that_does_not_fit_into_32_bits_is_declined_without_its_magnitude() {
    let mut federation = bowls().await;
    let section = "[secure]\nbits=32\nrange=0.01\nweight=10\n";
    let run = federation.operator.submit(&flat(3, "").replace("[secure]\n", section)).await;
    let text = "this site cannot do the job; its owner finds the cause in the worker's log";
    let is_declined =
        |event: &RunEvent| matches!(event, RunEvent::WorkerDeclined { detail, .. } if detail == text);
    federation.operator.watch(&run, is_declined).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_worker_that_sends_no_keys_is_not_awaited() {
    let mut federation = TestFederation::start().await;
    let _silent = ScriptedWorker::join_masking(federation.coordinator.address, "silent").await;
    for name in NAMES {
        federation.add_with(name, TrainerKind::Toy(ShrinkTrainer::default()), mask);
    }
    federation.wait_for_workers(4).await;
    let run = federation.operator.submit(&flat(2, "deadline_s=6\n")).await;
    let events = federation.operator.wait_until_finished(&run).await;
    assert!(!events.iter().any(|event| matches!(event, RunEvent::RoundVoid { .. })), "{events:#?}");
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp");
    assert!(copied.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_restored_backup_skips_rounds_that_workers_already_completed() {
    const ROUNDS: usize = 30;
    for kind in ["fedavg", "scaffold"] {
        let mut federation = TestFederation::start().await;
        for (index, name) in NAMES.into_iter().enumerate() {
            let bowl = QuadraticTrainer { centre: index as f32, pause: Duration::from_millis(30) };
            federation.add_with(name, TrainerKind::Bowl(bowl), mask);
        }
        let spec = flat(ROUNDS as u64, &format!("[algorithm]\nkind='{kind}'\n"));
        let run = federation.operator.submit(&spec).await;
        federation.operator.wait_for_commit(&run, 1).await;
        let backup = federation.workers_dir().with_file_name("backup");
        let mut federation = federation.restart_coordinator_after(|folder| copy(folder, &backup)).await;
        let known = federation.operator.metrics(&run).await.len() as u64;
        federation.operator.wait_for_commit(&run, known + 1).await;
        let mut federation = federation
            .restart_coordinator_after(|folder| {
                fs::remove_dir_all(folder).expect("the folder is there");
                copy(&backup, folder);
            })
            .await;
        federation.operator.wait_until_finished(&run).await;
        let lines = federation.operator.metrics(&run).await;
        let void = lines.iter().filter(|line| line.participants == 0).count();
        assert_eq!(lines.len(), ROUNDS, "{kind}");
        assert!((1..ROUNDS / 2).contains(&void), "{kind}: {void} void rounds");
        assert!(lines.iter().all(|line| [0, 3].contains(&line.participants)), "{kind}: {lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_restored_backup_sums_no_round_twice_even_if_its_run_had_ended() {
    const ROUNDS: usize = 30;
    let mut federation = TestFederation::start().await;
    for (index, name) in NAMES.into_iter().enumerate() {
        let bowl = QuadraticTrainer { centre: index as f32, pause: Duration::from_millis(30) };
        federation.add_with(name, TrainerKind::Bowl(bowl), mask);
    }
    let run = federation.operator.submit(&flat(ROUNDS as u64, "")).await;
    federation.operator.wait_for_commit(&run, 1).await;
    let backup = federation.workers_dir().with_file_name("backup");
    let mut federation = federation.restart_coordinator_after(|folder| copy(folder, &backup)).await;
    let known = federation.operator.metrics(&run).await.len();
    federation.operator.wait_for_commit(&run, known as u64 + 1).await;
    federation.operator.control(&run, RunCommand::Cancel).await;
    let summed = federation.operator.metrics(&run).await.len();
    let keys = NAMES.map(|name| federation.workers_dir().join(format!("{name}/secure/{run}.key")));
    let start = Instant::now();
    while keys.iter().any(|key| key.exists()) {
        assert!(start.elapsed() < TEST_TIMEOUT, "workers keep their keys");
        sleep(Duration::from_millis(20)).await;
    }
    let mut federation = federation
        .restart_coordinator_after(|folder| {
            fs::remove_dir_all(folder).expect("the folder is there");
            copy(&backup, folder);
        })
        .await;
    federation.operator.wait_until_finished(&run).await;
    let members: Vec<_> =
        federation.operator.metrics(&run).await.iter().map(|line| line.participants).collect();
    assert!(summed > known && members[known..summed].iter().all(|members| *members == 0), "{members:?}");
    assert_eq!((members.len(), members.last()), (ROUNDS, Some(&3)), "{members:?}");
}

/// Announces a worker's keys, which are derived from `key`, and uploads an all-zero update. Returns the round
/// once the worker is asked to help unmask, or else the response that it got.
async fn upload_and_fall_silent(
    peer: &mut ScriptedWorker,
    name: &str,
    key: u8,
    federation: FederationSecret,
) -> Result<u64, String> {
    let keys = || (MaskKey::new([key; 32]), WorkerSigningKey::new(&[key + 1; 32]));
    let (mask_key, vouching_key) = keys();
    let identity = WorkerKeys { name: name.to_owned(), mask_key, vouching_key, federation };
    let owner = GroupPolicy { least: 3, keys: BTreeMap::new(), is_closed: false };
    let mut participant = Participant::new(identity, owner, ParticipantRecord::default());
    let mut lr = 0.0;
    loop {
        match peer.next().await.expect("the session lives") {
            Body::Introduce(v1::Introduce { run }) => {
                let (mask_key, vouching_key) = keys();
                let introduction = KeyAnnouncement::new(&run, name, &mask_key, &vouching_key);
                peer.send_message(WorkerBody::Introduction(secure::introduction_message(
                    &run,
                    &introduction,
                )))
                .await;
            }
            Body::Assignment(assignment) => lr = assignment.lr,
            Body::Mask(received) => {
                let group = secure::parse_masking_group(&received).expect("a circle");
                let (round, task) = (received.round, group.terms().task);
                let mut words = vec![0_i64; group.terms().length as usize];
                participant.handle(ParticipantEvent::Members(Box::new(group)));
                let trained = ParticipantEvent::Trained { round, task, secret: UploadSecret([key + 2; 32]) };
                let Some(ParticipantAction::Upload { masked, .. }) = participant.handle(trained).pop() else {
                    panic!("{name} uploads nothing")
                };
                masked.masks.apply(0, &mut words);
                let upload = masked_upload(&received, name, lr, &words, &masked.sealed);
                let outcome = peer.send(upload).await.0;
                if outcome != UploadOutcome::Applied {
                    return Err(format!("{outcome:?}"));
                }
            }
            Body::Close(asked) => return Ok(asked.round),
            Body::Notice(notice) => return Err(notice.text),
            _ => {}
        }
    }
}

fn masked_upload(received: &v1::Mask, worker: &str, lr: f32, words: &[i64], sealed: &[u8]) -> RawUpload {
    let shape = |name: &str, length: usize, element: ElementType| v1::VectorShape {
        name: name.to_owned(),
        length: length as u64,
        element: element.into(),
    };
    let bytes: Vec<u8> =
        words.iter().flat_map(|word| word.to_le_bytes()).chain(sealed.iter().copied()).collect();
    let header = v1::UploadHeader {
        run: received.run.clone(),
        round: received.round,
        worker: worker.to_owned(),
        vectors: vec![
            shape(RING, words.len(), ElementType::Ring64),
            shape(SEALED, sealed.len() / 4, ElementType::Packed),
        ],
        digest: Digest::hash(&bytes).0.to_vec(),
        examples: 1,
        steps: 1,
        lr,
        ..v1::UploadHeader::default()
    };
    RawUpload { header, chunks: chunks(vec![Bytes::from(bytes)], 0).collect() }
}

/// Runs three workers that upload for a round but do not help to unmask it.
async fn close_in_vain(federation: &TestFederation, key: u8) -> Vec<u64> {
    let address = federation.coordinator.address;
    let silent = NAMES.into_iter().zip(0..).map(|(name, index)| async move {
        let mut peer = ScriptedWorker::join_masking(address, name).await;
        upload_and_fall_silent(&mut peer, name, key + 10 * index, SECRET).await.expect("it is asked to help")
    });
    join_all(silent).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_is_not_summed_up_a_second_time_when_its_run_has_failed_meanwhile() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&flat(9, "")).await;
    assert_eq!(close_in_vain(&federation, 20).await, [0; 3]);
    let mut federation = federation
        .restart_coordinator_after(|folder| {
            let files =
                fs::read_dir(folder.join("vectors")).expect("vectors").map(|file| file.expect("a file"));
            // The file holds the masked sum's integers, followed by three scalars.
            let length = (PARAMETERS as u64 + 3) * 8;
            let sums: Vec<_> =
                files.filter(|file| file.metadata().expect("its length").len() == length).collect();
            assert_eq!(sums.len(), 1, "the set is durable");
            fs::remove_file(sums[0].path()).expect("the masked sum");
        })
        .await;
    assert_eq!(federation.operator.state(&run).await, v1::RunState::Failed);
    federation.operator.control(&run, RunCommand::Resume).await;
    assert_eq!(close_in_vain(&federation, 60).await, [1; 3]);
    let lines = federation.operator.metrics(&run).await;
    assert_eq!(lines.iter().map(|line| line.participants).collect::<Vec<_>>(), [0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_returning_worker_erases_its_keys_when_it_learns_that_the_run_ended() {
    let mut federation = TestFederation::start().await;
    let toy = TrainerKind::Toy(ShrinkTrainer { pause: Duration::from_secs(4), ..ShrinkTrainer::default() });
    for name in NAMES {
        federation.add_with(name, toy, mask);
    }
    let run = federation.operator.submit(&flat(9, "")).await;
    let start = Instant::now();
    let mut received = BTreeSet::new();
    while received.is_empty() {
        assert!(start.elapsed() < TEST_TIMEOUT, "no worker says that it trains");
        sleep(Duration::from_millis(20)).await;
        let cohort = federation.operator.show(&run).await.cohort;
        received =
            cohort.into_iter().map(|member| member.progress).filter(|text| text.contains("train")).collect();
    }
    assert_eq!(received, BTreeSet::from(["training".to_owned()]), "steps tell the number of examples");
    let key = federation.workers_dir().join(format!("w0/secure/{run}.key"));
    federation.workers.remove(0).kill().await;
    federation.operator.control(&run, RunCommand::Cancel).await;
    assert!(key.exists());
    federation.add_with(NAMES[0], toy, mask);
    let start = Instant::now();
    while key.exists() {
        assert!(start.elapsed() < TEST_TIMEOUT, "the key is still there");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_reinstalled_worker_is_awaited_until_the_others_trust_it() {
    let mut federation = TestFederation::start().await;
    for name in NAMES {
        federation.add_with(name, TrainerKind::Toy(ShrinkTrainer::default()), mask);
    }
    let run = federation.operator.submit(&flat(1, "")).await;
    federation.operator.wait_until_finished(&run).await;
    federation.workers.remove(2).kill().await;
    // A thread of the killed worker may still write.
    while fs::remove_dir_all(federation.workers_dir().join("w2")).is_err() {
        sleep(Duration::from_millis(20)).await;
    }
    federation.add_with("w2", TrainerKind::Toy(ShrinkTrainer::default()), mask);
    federation.wait_for_workers(3).await;
    let run = federation.operator.submit(&flat(2, "deadline_s=10\n")).await;
    let start = Instant::now();
    loop {
        let reason = federation.operator.show(&run).await.summary.expect("a summary").reason;
        if reason.contains("decline it: w0, w1: ") && reason.contains("starling worker trust w2") {
            break;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "{reason}");
        sleep(Duration::from_millis(20)).await;
    }
    for name in ["w0", "w1"] {
        KnownWorkers::new(&federation.workers_dir().join(name)).trust("w2").expect("another key was shown");
    }
    let events = federation.operator.wait_until_finished(&run).await;
    assert!(!events.iter().any(|event| matches!(event, RunEvent::RoundVoid { .. })), "{events:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_with_a_different_secret_is_notified() {
    let mut federation = TestFederation::start().await;
    let toy = ShrinkTrainer { pause: Duration::from_millis(300), ..ShrinkTrainer::default() };
    for name in &NAMES[1..] {
        federation.add_with(name, TrainerKind::Toy(toy), mask);
    }
    let mut peer = ScriptedWorker::join_masking(federation.coordinator.address, NAMES[0]).await;
    federation.operator.submit(&flat(1, "")).await;
    let received =
        upload_and_fall_silent(&mut peer, NAMES[0], 20, FederationSecret([8; 32])).await.unwrap_err();
    // The last worker to upload is rejected immediately.
    assert!(received.contains("`w0` masks differently") || received == "Rejected(Masks)", "{received}");
}
