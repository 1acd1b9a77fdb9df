//! Tests runs that name their workers (`cohort.workers`), and runs that only evaluate a model (`evaluation.only`).

use crate::run_alerts::{alerts_in, engine, logged_alert};
use proto::{
    alert::AlertKind,
    event::RunEvent,
    v1::{
        self, coordinator_message::Body, submit_run_from_request::First, worker_message::Body as WorkerBody,
    },
    version::PROTOCOL_VERSION,
};
use site::{
    config::policy::SitePolicy,
    disclosures::{DisclosureKind, DisclosureLog},
};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    scripted_worker::ScriptedWorker,
    stub_trainers::ShrinkTrainer,
};

const LINEAR: &str = "name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='digits'}\nlocal={steps=1}\n";
const ONLY: &str = "evaluation={federated=true,only=true}\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_named_workers_take_part_also_if_they_connect_later() {
    let mut federation = TestFederation::start().await;
    federation.add("hospital-1", engine(0, 2));
    federation.add("clinic", TrainerKind::Toy(ShrinkTrainer::default()));
    federation.add_with("hospital-empty", TrainerKind::Toy(ShrinkTrainer::default()), |config| {
        config.datasets.clear();
    });
    federation.wait_for_workers(3).await;
    let keys = "cohort={workers=['hospital-*','lab'],min_workers=2}\nevaluation={federated=true}";
    let run = federation.operator.submit(&format!("{LINEAR}{keys}")).await;
    let alert = logged_alert(&mut federation, &run, AlertKind::WorkerExcluded).await;
    assert!(alert.worker == "hospital-empty" && alert.detail.contains("no data set `digits`"), "{alert:?}");
    federation.add("lab-2", TrainerKind::Toy(ShrinkTrainer::default()));
    federation.wait_for_workers(4).await;
    federation.add("lab", engine(1, 2));
    let events = federation.operator.wait_until_finished(&run).await;
    let is_expected = |event: &RunEvent| matches!(event, RunEvent::RoundOpened { cohort, .. } if *cohort == ["hospital-1", "lab"]);
    assert!(events.iter().any(is_expected) && alerts_in(&events).len() == 1, "{events:#?}");
    assert_eq!(federation.operator.metrics(&run).await[0].clients.as_ref().unwrap().accuracy.clients, 2);
}

/// Trains a model for one round on two workers, of which only `open` allows its scores to be shown by name.
async fn trained() -> (TestFederation, First) {
    let mut federation = TestFederation::start().await;
    federation.add_with("open", engine(0, 2), |config| config.tells_scores = true);
    federation.add("shy", engine(1, 2));
    let keys = "cohort={min_workers=2}\nevaluation={federated=true}";
    let run = federation.operator.submit(&format!("{LINEAR}{keys}")).await;
    federation.operator.wait_until_finished(&run).await;
    (federation, First::Run(run))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evaluation_only_run_scores_the_given_model_and_takes_no_update() {
    let (mut federation, model) = trained().await;
    let spec = format!("{LINEAR}{ONLY}");
    assert!(federation.operator.expect_rejection(&spec).await.contains("`--from RUN` or `--weights FILE`"));
    let run = federation.operator.submit_from(&spec, model).await.unwrap();
    federation.operator.wait_until_finished(&run).await;
    let training = federation.operator.metrics("r-1").await.remove(0);
    let [line] = &federation.operator.metrics(&run).await[..] else { panic!("expected one record") };
    assert_eq!((line.model_digest, line.participants, line.bytes_up), (training.model_digest, 0, 0));
    assert_eq!((line.federated_loss, line.eval_loss), (training.federated_loss, training.eval_loss));
    assert!(line.federated_loss.is_some() && line.by_worker.keys().eq(["open"]), "{line:?}");
    let log = DisclosureLog::new(&federation.workers_dir().join("shy"));
    let sent = log.read().unwrap().map(Result::unwrap).filter(|entry| entry.run == run);
    assert_eq!(sent.map(|entry| entry.kind).collect::<Vec<_>>(), [DisclosureKind::Scores]);
    let refused = federation.operator.extend(&run, 1).await.unwrap_err();
    assert!(refused.message().contains("already evaluated"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evaluation_only_run_without_any_scores_fails() {
    let (mut federation, model) = trained().await;
    federation.add_with("small", engine(0, 2), |config| {
        config.policy = SitePolicy { min_records: 1_000, ..SitePolicy::default() };
    });
    let spec = format!("{LINEAR}{ONLY}cohort={{workers=['small']}}");
    let run = federation.operator.submit_from(&spec, model).await.unwrap();
    let end = federation.operator.watch(&run, RunEvent::is_last).await.pop().unwrap();
    assert!(
        matches!(&end, RunEvent::Failed { reason, .. } if reason.contains("`policy.min_records`")),
        "{end:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evaluation_is_requested_again_after_a_coordinator_crash() {
    let (mut federation, model) = trained().await;
    let spec = format!("{LINEAR}{ONLY}cohort={{workers=['site']}}");
    let run = federation.operator.submit_from(&spec, model).await.unwrap();
    let request = async |federation: &TestFederation| {
        let datasets = vec!["digits".to_owned()];
        let hello =
            v1::Hello { protocol: PROTOCOL_VERSION, worker: "site".into(), datasets, ..Default::default() };
        let mut worker =
            ScriptedWorker::open(federation.coordinator.address, "site", WorkerBody::Hello(hello)).await;
        loop {
            if let Body::Evaluate(request) = worker.next().await.unwrap() {
                return (worker, request);
            }
        }
    };
    let (_unanswered, first) = request(&federation).await;
    let mut federation = federation.crash_coordinator().await;
    let (worker, second) = request(&federation).await;
    assert_eq!(first, second);
    let report = v1::EvaluationReport {
        run: run.clone(),
        predictions: 4,
        correct: 3,
        by_name: true,
        ..Default::default()
    };
    worker.send_message(WorkerBody::Evaluation(report)).await;
    federation.operator.wait_until_finished(&run).await;
    assert_eq!(federation.operator.metrics(&run).await[0].federated_accuracy, Some(0.75));
}
