//! Tests best-round selection and early stopping, including restarts and agreement with the simulator.

use data::Split;
use proto::{
    event::{BestRound, RunEvent},
    model::{InitialModelData, ModelParts},
    v1::{ExportRequest, RunState},
};
use simulation::training::{self, SimulationOutcome, SimulationSetup, StopSignal};
use spec::RunSpec;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    model_host::digits,
    stub_trainers::CustomModelTrainer,
};
use std::time::Duration;

const CLIENTS: usize = 4;

/// Submits a run whose weights start at 8 and halve each round. They reach the optimum of 1 after round 2.
async fn submit_halving(federation: &mut TestFederation, name: &str) -> String {
    for worker in ["site-1", "site-2"] {
        federation.add(worker, TrainerKind::Own(CustomModelTrainer::new("cnn", 1.0)));
    }
    let parts = ModelParts { tensors: CustomModelTrainer::tensors(), ..ModelParts::default() };
    let first = InitialModelData { parts, weights: vec![8.0; 8], ..InitialModelData::default() };
    let weights = federation.operator.upload_weights(first).await.expect("a possible model");
    let text = format!(
        "name='{name}'\nrounds=30\n[model]\nkind='external'\nname='cnn'\n[cohort]\nmin_workers=2\n[evaluation]\n\
         federated=true\nbest={{metric='distance',goal='min'}}\nstop={{after=2}}\n"
    );
    federation.operator.submit_from(&text, weights).await.expect("the run file is good")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_stops_early_when_a_custom_metric_stops_improving() {
    let mut federation = TestFederation::start().await;
    let run = submit_halving(&mut federation, "halving").await;
    let events = federation.operator.wait_until_finished(&run).await;
    let best = BestRound { round: 2, metric: "distance".into(), value: 0.0 };
    let Some(RunEvent::Finished { rounds: 5, reason: Some(reason), best: Some(found), .. }) = events.last()
    else {
        panic!("{:?}", events.last())
    };
    assert_eq!((reason.as_str(), found), ("`distance` did not improve in 2 evaluated rounds", &best));
    let lines = federation.operator.metrics(&run).await;
    let distances: Vec<f64> = lines.iter().map(|line| line.eval_metrics["distance"]).collect();
    assert_eq!(distances, [3.0, 1.0, 0.0, 0.5, 0.75]);
    let leaders: Vec<u64> =
        lines.iter().map(|line| line.best.as_ref().expect("each is evaluated").round).collect();
    assert_eq!(leaders, [0, 1, 2, 2, 2]);
    assert_eq!((lines[4].federated_accuracy, lines[4].client_metrics["distance"].clients), (Some(0.75), 2));
    let summary = federation.operator.show(&run).await.summary.expect("a run has a summary");
    assert_eq!((summary.state(), summary.committed, &summary.reason), (RunState::Finished, 5, reason));
    let request = ExportRequest { run: run.clone(), best: true, ..ExportRequest::default() };
    let (header, w) = federation.operator.export_vector(request.clone()).await.expect("it is kept");
    assert_eq!((header.round, header.best.map(|best| best.round), w), (Some(2), Some(2), vec![1.0; 8]));
    let mut federation = federation.restart_coordinator().await;
    assert_eq!(federation.operator.export_vector(request).await.expect("it is still kept").1, [1.0; 8]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_coordinator_that_dies_again_and_again_finds_the_same_round() {
    let mut federation = TestFederation::start().await;
    let run = submit_halving(&mut federation, "dying").await;
    for round in 0..4 {
        federation.operator.wait_for_commit(&run, round).await;
        federation = federation.crash_coordinator().await;
    }
    let events = federation.operator.wait_until_finished(&run).await;
    let Some(RunEvent::Finished { rounds, best: Some(best), .. }) = events.last() else {
        panic!("{:?}", events.last())
    };
    assert_eq!((*rounds, best.round, best.value), (5, 2, 0.0));
    let lines = federation.operator.metrics(&run).await;
    let distances: Vec<Option<&f64>> = lines.iter().map(|line| line.eval_metrics.get("distance")).collect();
    assert_eq!(distances, [3.0, 1.0, 0.0, 0.5, 0.75].each_ref().map(Some), "each round was evaluated");
}

fn spec(name: &str, evaluation: &str) -> String {
    format!(
        "name='{name}'\nrounds=12\nseed=5\n[model]\nkind='mlp'\nhidden=[16]\n[data]\nname='digits'\n\
         partition={{kind='dirichlet',alpha=1.0}}\n[local]\nbatch=20\nlr=0.05\n[cohort]\nsize=3\n\
         min_workers={CLIENTS}\n[evaluation]\n{evaluation}\n"
    )
}

fn simulated(text: &str) -> SimulationOutcome {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let setup = SimulationSetup {
        spec: RunSpec::from_toml(text).expect("a run file"),
        clients: CLIENTS,
        train: digits().load(Split::Train, 80).expect("digits are drawn"),
        test: Some(digits().load(Split::Test, 80).expect("digits are drawn")),
        threads: 2,
        folder: folder.path().to_owned(),
        placement: engine::cuda::Placement::default(),
        checkpoint: Duration::ZERO,
        memory: 1 << 30,
        reproducible_noise: false,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    };
    training::run(&setup, &mut |_| ()).expect("it comes to its end")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simulation_stops_after_the_same_round_with_the_same_best_model() {
    let mut federation = TestFederation::start().await;
    let runs = [
        ("central", "best={metric='loss'}\nstop={after=2,by=0.2}", true),
        ("workers", "central=false\nfederated=true\nbest={metric='accuracy'}\nstop={after=1,by=0.1}", true),
        ("training", "every=5\nbest={metric='train_loss'}\nstop={after=3,by=2.0}", true),
        ("all", "every=5\nbest={metric='loss'}", false),
    ];
    let mut ids = Vec::new();
    for (name, evaluation, _) in runs {
        ids.push(federation.operator.submit(&spec(name, evaluation)).await);
    }
    for index in 0..CLIENTS {
        let trainer = TrainerKind::Engine { share: (index, CLIENTS), threads: 1 };
        federation.add(&training::client_name(index), trainer);
    }
    federation.operator.wait_for_commit(&ids[0], 1).await;
    let mut federation = federation.crash_coordinator().await;
    for ((name, evaluation, early), run) in runs.into_iter().zip(ids) {
        federation.operator.wait_until_finished(&run).await;
        let alone = simulated(&spec(name, evaluation));
        let digests: Vec<_> = alone.lines.iter().map(|line| line.metrics.model_digest).collect();
        assert_eq!(federation.operator.digests(&run).await, digests, "{name}");
        assert_eq!(
            (digests.len() < 12, alone.stopped.is_some()),
            (early, early),
            "{name}: {} rounds",
            digests.len()
        );
        let best = alone.best.expect("rounds were evaluated");
        let request = ExportRequest { run: run.clone(), best: true, ..ExportRequest::default() };
        let (header, w) = federation.operator.export_vector(request).await.expect("it is kept");
        let real = header.best.expect("it says so");
        assert_eq!(real.round, best.found.round, "{name}");
        assert!((real.value - best.found.value).abs() < 1e-6, "{name}: {} {}", real.value, best.found.value);
        let bytes: Vec<u8> = w.iter().flat_map(|w| w.to_le_bytes()).collect();
        assert!(best.model.ends_with(&bytes), "{name}");
    }
}
