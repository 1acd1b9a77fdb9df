//! Tests that every algorithm's server and client state survives crashes. A run whose coordinator and workers
//! are killed at random must give the same models as a fault-free run.
//!
//! The test iterates over the registry, so new algorithms are covered automatically. It uses stub trainers.
//! `cli/tests/all/crash.rs` uses real processes and real training.

use algorithms::{rules::RULES, seed::mix};
use proto::{digest::Digest, event::RunEvent, v1::RejectReason};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    stub_trainers::QuadraticTrainer,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

const WORKERS: usize = 3;
const ROUNDS: usize = 4;
/// Duration of local training, long enough for the kills to fall in different rounds.
const PAUSE_MS: u64 = 30;
/// The order in which the workers and the coordinator are killed.
const VICTIMS: [usize; WORKERS + 1] = [0, COORDINATOR, 1, 2];
const COORDINATOR: usize = WORKERS;
/// Maximum number of kills. After that, a run that cannot finish is reported as stuck.
const KILLS: usize = 40;

/// Additional runs with overlap, or in which part of the model is personalised.
const VARIANTS: [(&str, &str); 3] = [
    ("overlap", "[algorithm]\nkind='diloco'\noverlap=true\n"),
    ("personal-joint", "[algorithm]\nkind='scaffold'\n[personal]\ntensors=['head']\n"),
    (
        "personal-alternate",
        "[algorithm]\nkind='feddyn'\n[personal]\ntensors=['head']\norder='alternate'\nmomentum=0.5\n",
    ),
];

/// Name and sections of every run.
fn every_run() -> Vec<(String, String)> {
    let rules =
        RULES.iter().map(|rule| (rule.name.to_owned(), format!("[algorithm]\nkind='{}'\n", rule.name)));
    rules.chain(VARIANTS.map(|(name, sections)| (name.to_owned(), sections.to_owned()))).collect()
}

/// A seeded random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = mix(self.0);
        self.0 % n
    }
}

fn add(federation: &mut TestFederation, index: usize, pause_ms: u64) {
    let bowl = QuadraticTrainer { centre: 0.2 + 0.2 * index as f32, pause: Duration::from_millis(pause_ms) };
    federation.add(&format!("w{index}"), TrainerKind::Bowl(bowl));
}

/// Starts a federation and submits one run per algorithm, all at once.
async fn begin(pause_ms: u64) -> (TestFederation, Vec<String>) {
    let mut federation = TestFederation::start().await;
    let mut runs = Vec::new();
    for (name, sections) in every_run() {
        let spec = format!(
            "name='{name}'\nrounds={ROUNDS}\nseed=3\n[model]\nkind='flat'\nparameters=200\n[data]\nname='digits'\n\
             {sections}[evaluation]\nevery=0\n[cohort]\nmin_workers={WORKERS}\n"
        );
        runs.push(federation.operator.submit(&spec).await);
    }
    for index in 0..WORKERS {
        add(&mut federation, index, pause_ms);
    }
    (federation, runs)
}

/// Waits for all runs to finish and returns the model digests of each. After a kill, a worker may repeat an update
/// that was counted, and the copy is stale if the round has closed by then.
async fn end(mut federation: TestFederation, runs: &[String], had_kills: bool) -> Vec<Vec<Digest>> {
    let mut digests = Vec::new();
    for run in runs {
        let events = federation.operator.wait_until_finished(run).await;
        let refused = events.iter().find(|event| match event {
            RunEvent::UpdateRejected { reason, .. } => {
                !had_kills || reason != RejectReason::StaleRound.label()
            }
            _ => matches!(event, RunEvent::WorkerDeclined { .. }),
        });
        assert_eq!(refused, None, "{run}");
        digests.push(federation.operator.digests(run).await);
    }
    digests
}

/// Kills processes in turn until all runs finish. Returns the digests, and the runs interrupted by a
/// coordinator kill and by a worker kill.
async fn disturbed(seed: u64) -> (Vec<Vec<Digest>>, [BTreeSet<String>; 2]) {
    let mut random = Random(seed);
    let (mut federation, runs) = begin(PAUSE_MS).await;
    let mut hit = [BTreeSet::new(), BTreeSet::new()];
    for kill in 0..KILLS {
        sleep(Duration::from_millis(150 + random.below(250))).await;
        let mut middle = BTreeSet::new();
        let mut done = 0;
        for run in &runs {
            match federation.operator.digests(run).await.len() {
                ROUNDS => done += 1,
                0 => {}
                _ => drop(middle.insert(run.clone())),
            }
        }
        if done == runs.len() {
            break;
        }
        let victim = VICTIMS[kill % VICTIMS.len()];
        if victim == COORDINATOR {
            federation = federation.crash_coordinator().await;
        } else {
            federation.workers.remove(0).kill().await;
            sleep(Duration::from_millis(random.below(150))).await;
            add(&mut federation, victim, PAUSE_MS);
        }
        hit[usize::from(victim != COORDINATOR)].extend(middle);
    }
    (end(federation, &runs, true).await, hit)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills processes"]
async fn every_algorithm_gives_the_same_models_when_all_processes_are_killed() {
    let (federation, runs) = begin(0).await;
    let want = end(federation, &runs, false).await;
    let (digests, hit) = disturbed(7).await;
    for ((name, _), (got, want)) in every_run().iter().zip(digests.iter().zip(&want)) {
        assert_eq!(want.len(), ROUNDS, "{name}");
        assert_eq!(want.iter().collect::<BTreeSet<_>>().len(), ROUNDS, "{name} learns nothing");
        assert_eq!(got, want, "{name}: another model than undisturbed");
    }
    for (by, hit) in ["the coordinator", "a worker"].into_iter().zip(hit) {
        let all = runs.iter().cloned().collect::<BTreeSet<_>>();
        // Depending on the machine's speed, a few runs may finish before any kill.
        let missed: Vec<_> = all.difference(&hit).collect();
        assert!(missed.len() * 10 <= all.len(), "not hit in the middle by the end of {by}: {missed:?}");
    }
}
