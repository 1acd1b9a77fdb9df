//! Tests custom models that only workers have: worker eligibility, initial weights and export.

use proto::{
    chunk::{bytes_of, chunks},
    event::RunEvent,
    model::{ConstantTensor, FileParts, InitialModelData, ModelParts},
    v1::{
        ExportRequest, Hello, ModelOffer, RejectReason, RunState, UploadHeader, UploadRequest,
        coordinator_message::Body, submit_run_from_request::First, upload_request::Body as UploadBody,
        worker_message::Body as WorkerBody,
    },
};
use spec::RunSpec;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    model_host::DATA,
    operator::TEST_TIMEOUT,
    scripted_worker::{RawUpload, ScriptedWorker, UploadOutcome, hello, offer},
    stub_trainers::{CustomModelTrainer, QuadraticTrainer, ShrinkTrainer},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

fn spec(rest: &str) -> String {
    format!("name='scars'\nrounds=2\n[model]\nkind='external'\nname='cnn'\n{rest}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_no_worker_can_follow_is_refused_at_once() {
    let mut federation = TestFederation::start().await;
    let own_loop = CustomModelTrainer { can: &["fit", "evaluate"], ..CustomModelTrainer::new("cnn", 1.0) };
    federation.add("site-1", TrainerKind::Own(own_loop));
    federation.wait_for_workers(1).await;
    let worker = federation.operator.worker("site-1").await.unwrap();
    assert_eq!((worker.models[0].name.as_str(), worker.datasets.len()), ("cnn", 0));
    assert_eq!(worker.models[0].can, ["fit", "evaluate"]);
    let refused = federation.operator.expect_rejection(&spec("[algorithm]\nkind='scaffold'\n")).await;
    assert!(
        refused.contains("`scaffold` corrects each local step") && refused.contains("fedavg"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_waits_says_what_its_workers_lack() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&spec("[algorithm]\nkind='scaffold'\n")).await;
    let own_loop = CustomModelTrainer { can: &["fit", "evaluate"], ..CustomModelTrainer::new("cnn", 1.0) };
    federation.add("site-1", TrainerKind::Own(own_loop));
    let reason = waits_because(&mut federation, &run, "worker `site-1` cannot take part").await;
    assert!(reason.contains("`scaffold` corrects each local step"), "{reason}");
    let mut federation = federation.restart_coordinator().await;
    waits_because(&mut federation, &run, "worker `site-1` cannot take part").await;
    federation.workers.remove(0).kill().await;
    waits_because(&mut federation, &run, "requests them when 1 workers").await;
}

/// Waits until a waiting run's reason contains `reason`, and returns the full text.
async fn waits_because(federation: &mut TestFederation, run: &str, reason: &str) -> String {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let summary = federation.operator.show(run).await.summary.expect("a run has a summary");
        if summary.state() == RunState::Waiting && summary.reason.contains(reason) {
            return summary.reason;
        }
        assert!(Instant::now() < deadline, "{}, expected {reason}", summary.reason);
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns initial values for the stub's model: all weights 8, a BatchNorm mean and its counter.
fn first() -> InitialModelData {
    let counter = ConstantTensor { name: "bn.count".into(), shape: vec![], element: "I64".into() };
    let parts = ModelParts {
        tensors: CustomModelTrainer::tensors(),
        buffers: vec![("bn.mean".to_owned(), vec![2])],
        frozen: vec![("base".to_owned(), "0a".to_owned())],
        file: FileParts { constants: vec![counter], tied: vec![("head".to_owned(), "fc.weight".to_owned())] },
    };
    let constants = vec![f32::from_bits(7), 0.0];
    InitialModelData { parts, weights: vec![8.0; 8], buffers: vec![0.5, 1.5], constants }
}

async fn with_workers(names: &[&str]) -> TestFederation {
    let mut federation = TestFederation::start().await;
    for name in names {
        federation.add(name, TrainerKind::Own(CustomModelTrainer::new("cnn", 1.0)));
    }
    federation.add("engine-only", TrainerKind::Toy(ShrinkTrainer::default()));
    federation.wait_for_workers(names.len() + 1).await;
    federation
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_with_the_model_train_from_the_weights_of_a_file() {
    let mut federation = with_workers(&["site-1", "site-2"]).await;
    let operator = &mut federation.operator;
    let weights = operator.upload_weights(first()).await.unwrap();
    let run = spec("[cohort]\nmin_workers=2\n[evaluation]\nfederated=true\n");
    let run = operator.submit_from(&run, weights).await.unwrap();
    let events = operator.wait_until_finished(&run).await;
    let cohort = events.iter().find_map(|event| match event {
        RunEvent::RoundOpened { cohort, .. } => Some(cohort.clone()),
        _ => None,
    });
    assert_eq!(cohort.unwrap(), ["site-1", "site-2"], "a data set is not asked for");
    let metrics = operator.metrics(&run).await;
    assert_eq!((metrics[1].eval_accuracy, metrics[1].federated_accuracy), (None, Some(0.75)));
    assert_eq!(metrics[1].federated_loss, Some(2.5), "a model is judged with its buffers");
    let spec = RunSpec::from_json(&operator.show(&run).await.spec).unwrap();
    let model = spec.external().unwrap();
    assert_eq!((&model.tensors, &model.frozen), (&CustomModelTrainer::tensors(), &first().parts.frozen));
    assert_eq!(model.buffers, first().parts.buffers);
    let (header, w) = operator.export(&run).await.unwrap();
    assert_eq!(w, [2.0; 8], "two rounds of halving");
    assert_eq!(ModelParts::from(header.parts.as_ref().unwrap()).file, first().parts.file);
    // Each worker adds one in each round.
    for (vector, want) in [(header.buffers, vec![2.5, 3.5]), (header.constants, first().constants)] {
        let vector = vector.unwrap().digest;
        let request = ExportRequest { run: run.clone(), vector, ..ExportRequest::default() };
        assert_eq!(operator.export_vector(request).await.unwrap().1, want);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_continues_from_the_model_of_another() {
    let mut federation = with_workers(&["site-1"]).await;
    let weights = federation.operator.upload_weights(first()).await.unwrap();
    let before = federation.operator.submit_from(&spec(""), weights).await.unwrap();
    federation.operator.wait_until_finished(&before).await;
    let mut federation = federation.restart_coordinator().await;
    let operator = &mut federation.operator;
    let run = operator.submit_from(&spec(""), First::Run(before)).await.unwrap();
    operator.wait_until_finished(&run).await;
    let (header, w) = operator.export(&run).await.unwrap();
    assert_eq!(w, [0.5; 8]);
    assert_eq!(ModelParts::from(header.parts.as_ref().unwrap()).file, first().parts.file);
    let missing = operator.submit_from(&spec(""), First::Run("none-9".into())).await.unwrap_err();
    assert!(missing.message().contains("no run `none-9`"), "{missing}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_built_in_model_begins_with_given_weights_too() {
    let mut federation = with_workers(&[]).await;
    let operator = &mut federation.operator;
    let flat = format!(
        "name='flat'\nrounds=1\n[model]\nkind='flat'\nparameters=4\n[data]\nname='{DATA}'\n\
         [algorithm]\nkind='scaffold'\n"
    );
    // The coordinator's layout has `body` before `head`.
    let tensors = vec![("head".to_owned(), vec![2]), ("body".to_owned(), vec![2])];
    let parts = ModelParts { tensors, ..ModelParts::default() };
    let given = InitialModelData { parts, weights: vec![1.0, 2.0, 3.0, 4.0], ..InitialModelData::default() };
    let weights = operator.upload_weights(given).await.unwrap();
    let run = operator.submit_from(&flat, weights).await.unwrap();
    operator.wait_until_finished(&run).await;
    let (header, w) = operator.export(&run).await.unwrap();
    assert_eq!((w, header.parts), ([3.0, 4.0, 1.0, 2.0].map(|w| w * 0.99).to_vec(), None));
    let other = operator.upload_weights(first()).await.unwrap();
    let refused = operator.submit_from(&flat, other).await.unwrap_err();
    assert!(refused.message().contains("initial weights: tensor `body` is missing"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weights_that_cannot_be_a_model_are_refused() {
    let mut federation = TestFederation::start().await;
    let mut infinite = first();
    infinite.weights[6] = f32::INFINITY;
    let refused = federation.operator.upload_weights(infinite).await.unwrap_err();
    assert!(refused.contains("`fc.bias` has a value that is infinite"), "{refused}");
    let mut short = first();
    short.weights.pop();
    let refused = federation.operator.upload_weights(short).await.unwrap_err();
    assert!(refused.contains("11 scalars, but the tensors have 12"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_weights_the_first_worker_by_name_is_asked() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&spec("[cohort]\nmin_workers=2\n")).await;
    federation.add("site-2", TrainerKind::Own(CustomModelTrainer::new("cnn", 4.0)));
    federation.wait_for_workers(1).await;
    let summary = federation.operator.show(&run).await.summary.unwrap();
    assert_eq!(summary.state(), RunState::Waiting);
    assert!(summary.reason.contains("when 2 workers that offer it are connected"), "{}", summary.reason);
    let error = federation.operator.export(&run).await.unwrap_err();
    assert!(error.message().contains("has no model yet"), "{error}");
    // Requests for the initial model must survive a coordinator restart.
    let mut federation = federation.restart_coordinator().await;
    federation.add("site-1", TrainerKind::Own(CustomModelTrainer::new("cnn", 8.0)));
    let events = federation.operator.wait_until_finished(&run).await;
    let received = events.iter().find_map(|event| match event {
        RunEvent::ModelReceived { worker, parameters, .. } => Some((worker.as_str(), *parameters)),
        _ => None,
    });
    assert_eq!(received, Some(("site-1", 8)));
    let (header, w) = federation.operator.export(&run).await.unwrap();
    assert_eq!(w, [2.0; 8], "two halvings of what site-1 began with");
    let parts = ModelParts::from(header.parts.as_ref().unwrap());
    assert_eq!((parts.buffers, parts.frozen), (first().parts.buffers, first().parts.frozen));
    let mut federation = federation.restart_coordinator().await;
    assert_eq!(federation.operator.export(&run).await.unwrap().1, [2.0; 8]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_cannot_make_the_model_is_named_and_another_one_asked() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&spec("")).await;
    federation.add(
        "site-1",
        TrainerKind::Own(CustomModelTrainer { is_broken: true, ..CustomModelTrainer::new("cnn", 1.0) }),
    );
    let declined = |event: &RunEvent| matches!(event, RunEvent::WorkerDeclined { .. });
    federation.operator.watch(&run, declined).await;
    let reason = federation.operator.show(&run).await.summary.unwrap().reason;
    assert!(reason.contains("`site-1` cannot send the initial weights of `cnn`: no such width"), "{reason}");
    federation.add("site-2", TrainerKind::Own(CustomModelTrainer::new("cnn", 8.0)));
    let received =
        |event: &RunEvent| matches!(event, RunEvent::ModelReceived { worker, .. } if worker == "site-2");
    federation.operator.watch(&run, received).await;
}

/// Connects a scripted worker that offers the model.
async fn by_hand(federation: &TestFederation, name: &str) -> ScriptedWorker {
    let WorkerBody::Hello(hello) = hello(name) else { panic!("a greeting is a Hello") };
    let hello =
        Hello { models: vec![ModelOffer { name: "cnn".into(), can: vec!["gradient".into()] }], ..hello };
    let mut peer = ScriptedWorker::open(federation.coordinator.address, name, WorkerBody::Hello(hello)).await;
    assert!(matches!(peer.next().await, Ok(Body::Welcome(_))));
    peer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_weight_uploads_resume_and_must_come_from_the_requested_worker() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&spec("")).await;
    let mut asked = by_hand(&federation, "site-1").await;
    assert!(matches!(asked.next().await, Ok(Body::Model(request)) if request.run == run));
    let mut other = by_hand(&federation, "site-2").await;
    let parts = ModelParts { tensors: vec![("w".into(), vec![100_000])], ..ModelParts::default() };
    let model = InitialModelData { parts, weights: vec![0.5; 100_000], ..InitialModelData::default() };
    let (header, vectors) = model.offer();
    let chunks: Vec<_> = chunks(vectors.values().map(bytes_of).collect(), 0).collect();
    let of = |worker: &str| {
        let header = UploadHeader { run: run.clone(), worker: worker.to_owned(), ..header.clone() };
        RawUpload { header, chunks: chunks.clone() }
    };
    let refused = other.send(of("site-2")).await;
    assert_eq!(refused, (UploadOutcome::Rejected(RejectReason::NotAssigned), None));
    let (out, replies, _) = offer(&mut asked.fleet, of("site-1").header).await;
    out.send(UploadRequest { body: Some(UploadBody::Chunk(chunks[0].clone())) }).await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    drop((out, replies));
    tokio::time::sleep(Duration::from_millis(200)).await;
    let (outcome, from) = asked.send(of("site-1")).await;
    assert_eq!((outcome, from), (UploadOutcome::Applied, Some(chunks[0].data.len() as u64)));
    assert_eq!(asked.send(of("site-1")).await.0, UploadOutcome::Duplicate, "the verdict may be lost");
    // This worker was not asked for the initial model, but can still train it.
    assert_eq!(other.assignment().await.vectors[0].length, 100_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_run_does_not_take_the_first_weights_of_a_worker() {
    let mut federation = TestFederation::start().await;
    let private = "[cohort]\npopulation=4\nmin_workers=3\n[privacy]\nunit='client'\nadjacency='zero_out'\n\
        mechanism='central_gaussian'\nclip_norm=0.5\ndelta=1e-5\nepsilon=8.0\n\
        sampling={kind='poisson',rate=0.5}\n";
    let refused = federation.operator.expect_rejection(&spec(private)).await;
    assert!(refused.contains("--weights INIT.safetensors"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extended_run_matches_a_longer_one() {
    let of = |name: &str, rounds: u64| {
        format!(
            "name='{name}'\nrounds={rounds}\nseed=3\n[model]\nkind='flat'\nparameters=100\n[data]\n\
             name='{DATA}'\n[algorithm]\nkind='scaffold'\n[cohort]\nmin_workers=2\n"
        )
    };
    let mut federation = TestFederation::start().await;
    for (name, centre) in [("w0", 1.0), ("w1", -2.0)] {
        federation.add(name, TrainerKind::Bowl(QuadraticTrainer { centre, pause: Duration::ZERO }));
    }
    let operator = &mut federation.operator;
    let long = operator.submit(&of("long", 5)).await;
    operator.wait_until_finished(&long).await;
    let short = operator.submit(&of("short", 2)).await;
    operator.wait_until_finished(&short).await;
    let mut federation = federation.restart_coordinator().await;
    let operator = &mut federation.operator;
    assert_eq!(operator.extend(&short, 3).await.unwrap().rounds, 5);
    let ends = |event: &RunEvent| matches!(event, RunEvent::Finished { rounds: 5, .. });
    operator.watch(&short, ends).await;
    assert_eq!(operator.digests(&short).await, operator.digests(&long).await);
    let flow = of("flow", 2).replace("scaffold", "fedavg") + "[async]\nkind='fedbuff'\nbuffer_size=2\n";
    let flow = operator.submit(&flow).await;
    operator.wait_until_finished(&flow).await;
    operator.extend(&flow, 3).await.unwrap();
    operator.watch(&flow, ends).await;
    let missing = operator.extend("none-9", 1).await.unwrap_err();
    assert!(missing.message().contains("no run `none-9`"), "{missing}");
    let unfinished = operator.submit(&of("waits", 1).replace("min_workers=2", "min_workers=9")).await;
    let refused = operator.extend(&unfinished, 1).await.unwrap_err();
    assert!(refused.message().contains("is waiting; only a finished run"), "{refused}");
}
