//! Tests that runs with client state can continue after that state becomes inconsistent, because a backup was
//! restored or a worker lost its disk.

use proto::{
    event::{RoundMetrics, RunEvent},
    v1::RunCommand,
};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    stub_trainers::QuadraticTrainer,
};
use std::{path::Path, process::Command, time::Duration};

const WORKERS: usize = 3;
const ROUNDS: usize = 16;

fn trainer(index: usize) -> TrainerKind {
    TrainerKind::Bowl(QuadraticTrainer { centre: index as f32, pause: Duration::from_millis(5) })
}

fn add(federation: &mut TestFederation, index: usize) {
    federation.add(&format!("w{index}"), trainer(index));
}

/// Starts a SCAFFOLD run and waits for a few rounds.
async fn begin() -> (TestFederation, String) {
    let mut federation = TestFederation::start().await;
    for index in 0..WORKERS {
        add(&mut federation, index);
    }
    let spec = format!(
        "name='r'\nrounds={ROUNDS}\nseed=3\n[model]\nkind='flat'\nparameters=20\n[data]\nname='digits'\n\
         [algorithm]\nkind='scaffold'\n[evaluation]\nevery=0\n[cohort]\nmin_workers={WORKERS}\nmin_updates={WORKERS}\n"
    );
    let run = federation.operator.submit(&spec).await;
    federation.operator.wait_for_commit(&run, 2).await;
    (federation, run)
}

/// Waits for the run to finish. Returns its metrics records and the number of state resets.
async fn end(federation: &mut TestFederation, run: &str) -> (Vec<RoundMetrics>, usize) {
    let events = federation.operator.wait_until_finished(run).await;
    let resets = events.iter().filter(|event| matches!(event, RunEvent::StatesReset { .. })).count();
    (federation.operator.metrics(run).await, resets)
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp");
    assert!(copied.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_backup_resumes_with_empty_client_states() {
    let (federation, run) = begin().await;
    let backup = federation.workers_dir().with_file_name("backup");
    let mut federation = federation.restart_coordinator_after(|folder| copy(folder, &backup)).await;
    // Wait for one more round than the backup can contain.
    let known = federation.operator.metrics(&run).await.len() as u64;
    federation.operator.wait_for_commit(&run, known).await;
    let mut federation = federation
        .restart_coordinator_after(|folder| {
            std::fs::remove_dir_all(folder).expect("the folder is there");
            copy(&backup, folder);
        })
        .await;
    let (lines, resets) = end(&mut federation, &run).await;
    assert_eq!((lines.len(), resets), (ROUNDS, 1));
    assert!(lines.iter().all(|line| line.participants == WORKERS), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_readmits_a_worker_that_lost_its_state() {
    let (mut federation, run) = begin().await;
    federation.operator.control(&run, RunCommand::Pause).await;
    federation.workers.remove(0).kill().await;
    // A thread of the killed worker may still write to its folder, so the new worker gets another one.
    let empty = federation.workers_dir().join("new-disk");
    federation.add_with("w0", trainer(0), |config| config.state_dir = empty);
    federation.wait_for_workers(WORKERS).await;
    federation.operator.reset_states(&run).await;
    let (lines, resets) = end(&mut federation, &run).await;
    assert_eq!((lines.len(), resets), (ROUNDS, 1));
    assert!(lines.iter().all(|line| line.participants == WORKERS), "{lines:?}");
}
