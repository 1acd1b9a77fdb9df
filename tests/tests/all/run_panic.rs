//! Tests that operators learn of a panic in a run's task, and that a restart continues the run.

use coordinator::{EvaluationTotals, HostError, HostedModel, ModelHost};
use proto::v1::{self, operator_client::OperatorClient};
use spec::RunSpec;
use starling_tests::{
    federation::{TestCoordinator, TestWorker, TrainerKind},
    model_host::TestModelHost,
    operator::{TEST_TIMEOUT, TestOperator, channel},
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::{net::TcpListener, time::timeout};
use tokio_util::sync::CancellationToken;

/// Once armed, panics in the next call that a run's task makes before a commit.
#[derive(Default)]
struct PanickingHost {
    is_armed: AtomicBool,
}

impl ModelHost for PanickingHost {
    fn open(&self, spec: &RunSpec) -> Result<HostedModel, HostError> {
        TestModelHost.open(spec)
    }

    fn can_evaluate(&self, _: &RunSpec) -> bool {
        assert!(!self.is_armed.swap(false, Ordering::Relaxed), "a planted defect");
        true
    }

    fn evaluate(&self, spec: &RunSpec, weights: &[f32]) -> Result<Option<EvaluationTotals>, HostError> {
        TestModelHost.evaluate(spec, weights)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_run_is_reported_and_a_restart_continues_the_run() {
    const RUN: &str = "name = 'r'\nrounds = 2\nmodel.kind = 'linear'\ndata.name = 'digits'\nlocal.steps = 1";
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("coordinator");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (host, stop) = (Arc::<PanickingHost>::default(), CancellationToken::new());
    let config = coordinator::Config { data_dir: data_dir.clone(), ..coordinator::Config::default() };
    let serving = tokio::spawn(coordinator::run_coordinator(
        config,
        host.clone(),
        listener,
        None,
        stop.clone().cancelled_owned(),
    ));
    let mut operator = TestOperator::new(address);
    let run = operator.submit(RUN).await;
    host.is_armed.store(true, Ordering::Relaxed);
    let _worker =
        TestWorker::start(address, folder.path(), "w", TrainerKind::Engine { share: (0, 1), threads: 1 });

    let request = v1::WatchRunRequest { run: run.clone(), from: 0 };
    let mut events = OperatorClient::new(channel(address)).watch_run(request).await.unwrap().into_inner();
    let error = loop {
        match timeout(TEST_TIMEOUT, events.message()).await.unwrap() {
            Ok(event) => assert!(event.is_some(), "the stream ended without a reason"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.code(), tonic::Code::FailedPrecondition);
    assert!(error.message().contains("restart the coordinator"), "{error}");
    let summary = operator.show(&run).await.summary.unwrap();
    assert_eq!((summary.state(), summary.reason.as_str()), (v1::RunState::Waiting, error.message()));

    let other = operator.submit(RUN).await;
    operator.wait_until_finished(&other).await;
    stop.cancel();
    serving.await.unwrap().unwrap();
    let restarted = TestCoordinator::start(&data_dir, address).await;
    let mut operator = restarted.operator();
    operator.wait_until_finished(&run).await;
    assert_eq!(operator.digests(&run).await, operator.digests(&other).await);
}
