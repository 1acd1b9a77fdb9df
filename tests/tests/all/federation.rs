//! Tests whole federations over real sockets. The same seed must give the same models despite restarts and
//! timing, and operator commands must work as documented.

use algorithms::rules::RULES;
use proto::{
    digest::Digest,
    event::RunEvent,
    v1::{RunCommand, RunState},
};
use starling_tests::{
    federation::{TestFederation, TestWorker, TrainerKind},
    stub_trainers::ShrinkTrainer,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

/// Returns a run file for a small network on shards of the digits.
fn digits(name: &str, algorithm: &str, seed: u64, rest: &str) -> String {
    format!(
        "name='{name}'\nrounds=3\nseed={seed}\n[model]\nkind='mlp'\nhidden=[16]\n\
         [data]\nname='digits'\npartition={{kind='dirichlet',alpha=1.0}}\n[algorithm]\nkind='{algorithm}'\n\
         [local]\nbatch=20\nlr=0.05\n{rest}"
    )
}

/// Returns a run file for a flat model.
fn flat(name: &str, algorithm: &str, rounds: u64, seed: u64, workers: usize) -> String {
    format!(
        "name='{name}'\nrounds={rounds}\nseed={seed}\n[model]\nkind='flat'\nparameters=1000\n\
         [data]\nname='digits'\n[algorithm]\nkind='{algorithm}'\n[cohort]\nmin_workers={workers}\n"
    )
}

fn toy(pause_ms: u64) -> TrainerKind {
    TrainerKind::Toy(ShrinkTrainer { pause: Duration::from_millis(pause_ms), ..ShrinkTrainer::default() })
}

async fn toys(count: usize, pause_ms: u64) -> TestFederation {
    let mut federation = TestFederation::start().await;
    for index in 0..count {
        federation.add(&format!("w{index}"), toy(pause_ms));
    }
    federation
}

/// Returns the model digests of a fault-free run with stub trainers.
async fn undisturbed(spec: &str, workers: usize) -> Vec<Digest> {
    let mut federation = toys(workers, 0).await;
    let run = federation.operator.submit(spec).await;
    federation.operator.wait_until_finished(&run).await;
    federation.operator.digests(&run).await
}

/// Runs FedAvg and SCAFFOLD concurrently and returns their model digests.
async fn train(order: &[usize], threads: usize, apart_ms: u64, seed: u64) -> [Vec<Digest>; 2] {
    let mut federation = TestFederation::start().await;
    let cohort = "[cohort]\nmin_workers=3\n";
    let fedavg = digits("fedavg", "fedavg", seed, cohort).replace("'mlp'\nhidden=[16]", "'lenet'");
    let fedavg = federation.operator.submit(&fedavg).await;
    let scaffold = federation.operator.submit(&digits("scaffold", "scaffold", seed, cohort)).await;
    federation.add_sharded_workers(order, threads, apart_ms).await;
    federation.operator.wait_until_finished(&fedavg).await;
    federation.operator.wait_until_finished(&scaffold).await;
    [federation.operator.digests(&fedavg).await, federation.operator.digests(&scaffold).await]
}

/// Returns the model digests of a run in which eight workers send different multi-chunk updates.
async fn with_upload_memory(upload_memory_mib: usize) -> Vec<Digest> {
    let limits = coordinator::Config { upload_memory_mib, ..coordinator::Config::default() };
    let mut federation = TestFederation::start_with(&limits).await;
    for index in 0..8_u8 {
        let toy = ShrinkTrainer { shrink: 0.01 * f32::from(index), ..ShrinkTrainer::default() };
        federation.add(&format!("w{index}"), TrainerKind::Toy(toy));
    }
    let spec = flat("large", "fedavg", 3, 1, 8).replace("parameters=1000", "parameters=600000");
    let run = federation.operator.submit(&spec).await;
    federation.operator.wait_until_finished(&run).await;
    federation.operator.digests(&run).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spooled_and_in_memory_uploads_give_the_same_models() {
    assert_eq!(with_upload_memory(0).await, with_upload_memory(64).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_seed_gives_one_model_whatever_the_order_and_the_threads() {
    let first = train(&[0, 1, 2], 1, 0, 7).await;
    let second = train(&[2, 0, 1], 2, 40, 7).await;
    assert_eq!(first, second);
    for digests in &first {
        assert_eq!(digests.iter().collect::<BTreeSet<_>>().len(), 3, "every round moves the model");
    }
    let other = train(&[0, 1, 2], 1, 0, 8).await;
    for (ours, theirs) in first.iter().zip(&other) {
        assert!(ours.iter().zip(theirs).all(|(a, b)| a != b), "another seed, another model");
    }
}

async fn cohorts(order: [usize; 4]) -> Vec<Vec<String>> {
    let mut federation = TestFederation::start().await;
    let spec = flat("draw", "fedavg", 8, 5, 4) + "size=2\n";
    let run = federation.operator.submit(&spec).await;
    for index in order {
        federation.add(&format!("w{index}"), toy(0));
        sleep(Duration::from_millis(20)).await;
    }
    let events = federation.operator.wait_until_finished(&run).await;
    let opened = events.into_iter().filter_map(|event| match event {
        RunEvent::RoundOpened { cohort, .. } => Some(cohort),
        _ => None,
    });
    opened.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cohort_sampling_depends_only_on_the_seed() {
    let first = cohorts([0, 1, 2, 3]).await;
    assert_eq!(first, cohorts([3, 1, 0, 2]).await);
    assert!(first.len() == 8 && first.iter().all(|cohort| cohort.len() == 2), "{first:?}");
    assert!(first.iter().collect::<BTreeSet<_>>().len() > 1, "draws differ between rounds: {first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_worker_comes_back_and_the_run_gives_the_same_models() {
    let spec = flat("killed", "scaffold", 6, 3, 3);
    let mut federation = toys(3, 60).await;
    let run = federation.operator.submit(&spec).await;
    federation.operator.wait_for_commit(&run, 1).await;
    sleep(Duration::from_millis(20)).await;
    federation.workers.remove(1).kill().await;
    while federation.operator.worker("w1").await.unwrap().connected {
        sleep(Duration::from_millis(10)).await;
    }
    // The other workers have finished by now, so this round or the next must wait for the killed one.
    sleep(Duration::from_millis(150)).await;
    federation.add("w1", toy(60));
    let events = federation.operator.wait_until_finished(&run).await;
    let back = |event: &RunEvent| matches!(event, RunEvent::WorkerReturned { worker, .. } if worker == "w1");
    assert!(events.iter().any(back), "{events:#?}");
    assert_eq!(federation.operator.digests(&run).await, undisturbed(&spec, 3).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_restarted_coordinator_resumes_and_the_run_gives_the_same_models() {
    let spec = flat("restarted", "feddyn", 30, 4, 2);
    let mut federation = toys(2, 60).await;
    let run = federation.operator.submit(&spec).await;
    federation.operator.wait_for_commit(&run, 1).await;
    sleep(Duration::from_millis(20)).await;
    let mut federation = federation.restart_coordinator().await;
    assert!((2..30).contains(&federation.operator.digests(&run).await.len()), "in the middle of the run");
    federation.operator.wait_until_finished(&run).await;
    assert_eq!(federation.operator.digests(&run).await, undisturbed(&spec, 2).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_share_workers_and_obey_their_operator() {
    let mut federation = toys(2, 20).await;
    let operator = &mut federation.operator;
    let long = operator.submit(&flat("long", "fedavg", 1_000, 1, 2)).await;
    let paused = operator.submit(&flat("paused", "scaffold", 5, 2, 2)).await;
    operator.wait_for_commit(&paused, 0).await;
    operator.control(&paused, RunCommand::Pause).await;
    // Let any commit in progress finish.
    sleep(Duration::from_millis(150)).await;
    let before = operator.digests(&paused).await;
    let concurrent = operator.submit(&flat("beside", "feddyn", 3, 3, 2)).await;
    operator.wait_until_finished(&concurrent).await;
    assert_eq!(operator.state(&paused).await, RunState::Paused);
    assert_eq!(operator.digests(&paused).await, before, "no round is committed while a run is paused");
    operator.control(&paused, RunCommand::Resume).await;
    operator.wait_until_finished(&paused).await;
    assert_eq!(operator.state(&long).await, RunState::Running);
    operator.control(&long, RunCommand::Cancel).await;
    let events = operator.watch(&long, RunEvent::is_last).await;
    assert_eq!(events.last(), Some(&RunEvent::Cancelled {}));
    assert_eq!(operator.state(&long).await, RunState::Cancelled);
    let after = operator.submit(&flat("after", "fedavg", 2, 4, 2)).await;
    operator.wait_until_finished(&after).await;
    assert_eq!(operator.digests(&paused).await, undisturbed(&flat("paused", "scaffold", 5, 2, 2), 2).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn models_are_evaluated_centrally_and_on_workers_and_can_be_exported() {
    let mut federation = TestFederation::start().await;
    let rest = "[cohort]\nmin_workers=2\n[evaluation]\nfederated=true\ndetails=true\n";
    let run = federation.operator.submit(&digits("evaluated", "fedavg", 1, rest)).await;
    federation.add_sharded_workers(&[0, 1], 1, 0).await;
    let events = federation.operator.wait_until_finished(&run).await;
    let published = events.iter().filter(|event| matches!(event, RunEvent::RoundMetrics { .. })).count();
    let metrics = federation.operator.metrics(&run).await;
    assert_eq!((published, metrics.len()), (3, 3));
    for line in &metrics {
        for accuracy in [line.eval_accuracy, line.federated_accuracy] {
            assert!(accuracy.is_some_and(|share| (0.0..=1.0).contains(&share)), "{line:?}");
        }
        assert!(line.eval_loss.is_some() && line.federated_loss.is_some(), "{line:?}");
        // Together, the workers' held-out shards are exactly the coordinator's held-out set.
        assert_eq!(line.eval_accuracy, line.federated_accuracy, "{line:?}");
        let clients = line.clients.as_deref().unwrap();
        assert_eq!((clients.accuracy.clients, clients.loss.clients), (2, 2));
        assert!(clients.accuracy.worst_decile <= clients.accuracy.mean, "{clients:?}");
        assert!(clients.loss.worst_decile >= clients.loss.mean && clients.personal.is_none(), "{clients:?}");
        let confusion = clients.confusion.as_ref().unwrap();
        let (all, hits) =
            (confusion.counts.iter().sum::<u64>(), (0..confusion.classes).map(|c| confusion.row(c)[c]));
        assert_eq!(Some(hits.sum::<u64>() as f64 / all as f64), line.federated_accuracy, "{line:?}");
        assert_eq!(clients.auc.len(), confusion.classes, "{clients:?}");
        assert!(clients.auc.iter().flatten().all(|area| (0.0..=1.0).contains(area)), "{clients:?}");
        let calibration = clients.calibration.unwrap();
        assert_eq!(calibration.predictions as u64, all);
        assert!(calibration.low <= calibration.ece && calibration.ece <= calibration.high, "{calibration:?}");
    }
    let (header, model) = federation.operator.export(&run).await.unwrap();
    assert_eq!(Digest::hash_vector(&model), metrics[2].model_digest);
    assert_eq!(header.round, Some(2));
    let elements: u64 = header.tensors.iter().map(|tensor| tensor.shape.iter().product::<u64>()).sum();
    assert_eq!((elements, model.len()), (784 * 16 + 16 + 16 * 10 + 10, elements as usize));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_vectors_are_not_sent_again() {
    let mut federation = TestFederation::start().await;
    for name in ["w0", "w1"] {
        federation
            .add(name, TrainerKind::Toy(ShrinkTrainer { shrink: 0.0, pause: Duration::from_millis(5) }));
    }
    let operator = &mut federation.operator;
    let down =
        |lines: Vec<proto::event::RoundMetrics>| lines.iter().map(|line| line.bytes_down).collect::<Vec<_>>();
    let first = operator.submit(&flat("first", "fedavg", 10_000, 1, 2)).await;
    operator.wait_for_commit(&first, 2).await;
    assert_eq!(down(operator.metrics(&first).await)[..3], [8_000, 0, 0], "the model does not change");
    // A small model travels with each run's first assignment. A larger one is downloaded only if it is missing.
    let large = |name, rounds, seed| {
        flat(name, "fedavg", rounds, seed, 2).replace("parameters=1000", "parameters=40000")
    };
    let kept = operator.submit(&large("kept", 10_000, 1)).await;
    operator.wait_for_commit(&kept, 0).await;
    let second = operator.submit(&large("second", 2, 1)).await;
    operator.wait_until_finished(&second).await;
    assert_eq!(down(operator.metrics(&second).await), [0, 0], "it is the earlier run's model");
    let other = operator.submit(&large("other", 2, 2)).await;
    operator.wait_until_finished(&other).await;
    assert_eq!(down(operator.metrics(&other).await), [320_000, 0], "another model");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn every_algorithm_runs_over_the_network() {
    let mut federation = TestFederation::start().await;
    let mut runs = Vec::new();
    for rule in RULES {
        let spec =
            digits(rule.name, rule.name, 1, "[cohort]\nmin_workers=2\n").replace("rounds=3", "rounds=2");
        runs.push(federation.operator.submit(&spec).await);
    }
    federation.add_sharded_workers(&[0, 1], 1, 0).await;
    for run in runs {
        let events = federation.operator.wait_until_finished(&run).await;
        let refused = |event: &RunEvent| {
            matches!(event, RunEvent::UpdateRejected { .. } | RunEvent::WorkerDeclined { .. })
        };
        assert!(!events.iter().any(refused), "{run}: {events:#?}");
        let metrics = federation.operator.metrics(&run).await;
        assert!(
            metrics.len() == 2 && metrics.iter().all(|line| line.participants == 2),
            "{run}: {metrics:?}"
        );
        assert_ne!(metrics[0].model_digest, metrics[1].model_digest, "{run}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn runs_that_commit_together_keep_their_vectors() {
    const RUNS: u64 = 8;
    let mut federation = toys(2, 0).await;
    let mut runs = Vec::new();
    for seed in 0..RUNS {
        runs.push(federation.operator.submit(&flat(&format!("r{seed}"), "scaffold", 8, seed, 2)).await);
    }
    for run in &runs {
        federation.operator.wait_until_finished(run).await;
    }
    // After a restart, every vector must be read from disk.
    let mut federation = federation.restart_coordinator().await;
    for run in &runs {
        let last = federation.operator.digests(run).await.pop();
        let exported = federation.operator.export(run).await;
        let (_, model) = exported.unwrap_or_else(|status| panic!("{run}: {status}"));
        assert_eq!(Some(Digest::hash_vector(&model)), last, "{run}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_may_start_before_its_coordinator() {
    let gone = TestFederation::start().await;
    let address = gone.coordinator.address;
    gone.coordinator.stop().await;
    let dir = tempfile::tempdir().unwrap();
    let _worker = TestWorker::start(address, dir.path(), "early", toy(0));
    sleep(Duration::from_millis(300)).await;
    let coordinator =
        starling_tests::federation::TestCoordinator::start(&dir.path().join("coordinator"), address).await;
    let mut operator = coordinator.operator();
    let run = operator.submit(&flat("late", "fedavg", 2, 1, 1)).await;
    operator.wait_until_finished(&run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_run_that_diverges_at_every_worker_ends_long_before_its_deadline() {
    let mut federation = TestFederation::start().await;
    federation.add("w0", TrainerKind::Engine { share: (0, 1), threads: 1 });
    let spec = "name='far'\nrounds=3\n[model]\nkind='linear'\n[data]\nname='digits'\n\
        [local]\nbatch=20\nlr=1e20\n[cohort]\ndeadline_s=600\n";
    let run = federation.operator.submit(spec).await;
    let events = federation.operator.watch(&run, RunEvent::is_last).await;
    let Some(RunEvent::Failed { reason, .. }) = events.last() else { panic!("{events:#?}") };
    assert!(
        reason.contains("every worker declined or was rejected 3 times; the last one was `w0`: "),
        "{reason}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_failed_run_resumes_after_its_last_round_once_the_cause_is_fixed() {
    let mut federation = TestFederation::start().await;
    let engine = TrainerKind::Engine { share: (0, 1), threads: 1 };
    federation.add("w0", engine);
    let run = federation.operator.submit(&digits("mended", "scaffold", 1, "[cohort]\nmin_workers=1\n")).await;
    let undisturbed = {
        federation.operator.wait_until_finished(&run).await;
        federation.operator.digests(&run).await
    };
    // The stub trainer declines every model except `flat`.
    federation.workers.pop().unwrap().kill().await;
    federation.add("w0", toy(0));
    let again =
        federation.operator.submit(&digits("mended", "scaffold", 1, "[cohort]\nmin_workers=1\n")).await;
    let events = federation.operator.watch(&again, RunEvent::is_last).await;
    assert!(matches!(events.last(), Some(RunEvent::Failed { .. })), "{events:#?}");
    federation.workers.pop().unwrap().kill().await;
    federation.add("w0", engine);
    federation.operator.control(&again, RunCommand::Resume).await;
    let wanted = |event: &RunEvent| matches!(event, RunEvent::Finished { .. });
    federation.operator.watch(&again, wanted).await;
    assert_eq!(federation.operator.digests(&again).await, undisturbed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ambiguous_run_name_lists_the_matching_ids() {
    let mut federation = toys(1, 0).await;
    for _ in 0..2 {
        let run = federation.operator.submit(&flat("twice", "fedavg", 1, 1, 1)).await;
        federation.operator.wait_until_finished(&run).await;
    }
    let refused = federation.operator.export("twice").await.expect_err("nobody knows which");
    let want = "2 runs are called `twice`; name one by its id: twice-1 (finished), twice-2 (finished)";
    assert_eq!(refused.message(), want);
}
