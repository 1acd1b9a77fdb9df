//! Runs a coordinator and workers inside the test process, over real sockets.

use crate::{
    model_host::{DATA, TestModelHost, digits},
    operator::{TEST_TIMEOUT, TestOperator},
    stub_trainers::{CustomModelTrainer, QuadraticTrainer, ShrinkTrainer},
};
use identity::ProxyDialer;
use site::config::custom_algorithms::{AllowedCustomAlgorithms, BlanketDecision};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// A running coordinator; aborted when dropped.
#[derive(Debug)]
pub struct TestCoordinator {
    /// Address on which it listens.
    pub address: SocketAddr,
    /// Address of the status page.
    pub page: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<Result<(), coordinator::ServeError>>,
}

impl TestCoordinator {
    /// Starts a coordinator at `address` (port 0 picks a free port) and waits until it responds. It retries,
    /// because a coordinator that just stopped may still hold the port and the store.
    pub async fn start(dir: &Path, address: SocketAddr) -> Self {
        Self::start_with(dir, address, &coordinator::Config::default()).await
    }

    /// Starts a coordinator with custom limits.
    async fn start_with(dir: &Path, address: SocketAddr, limits: &coordinator::Config) -> Self {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let listener = loop {
                match TcpListener::bind(address).await {
                    Ok(listener) => break listener,
                    Err(error) => assert!(Instant::now() < deadline, "{address}: {error}"),
                }
                sleep(Duration::from_millis(20)).await;
            };
            let address = listener.local_addr().expect("a bound socket has an address");
            let here = ([127, 0, 0, 1], 0).into();
            let page = Some(coordinator::DashboardConfig {
                listen: here,
                tls: false,
                insecure: false,
                public_url: None,
            });
            let config = coordinator::Config { data_dir: dir.to_owned(), page, ..limits.clone() };
            let page = coordinator::bind_page(&config).await.expect("a free port").expect("a page");
            let at = page.local_addr().expect("a bound socket has an address");
            let stop = CancellationToken::new();
            let serving = coordinator::run_coordinator(
                config,
                Arc::new(TestModelHost),
                listener,
                Some(page),
                stop.clone().cancelled_owned(),
            );
            let task = tokio::spawn(serving);
            let mut operator = TestOperator::new(address);
            while !task.is_finished() {
                if operator.is_up().await {
                    return Self { address, page: at, stop, task };
                }
                sleep(Duration::from_millis(10)).await;
            }
            assert!(Instant::now() < deadline, "no coordinator: {:?}", task.await);
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Shuts the coordinator down gracefully and waits until it has drained.
    pub async fn stop(mut self) {
        self.stop.cancel();
        let drained = timeout(TEST_TIMEOUT, &mut self.task).await.expect("a coordinator drains in time");
        drained.expect("it does not panic").expect("it stops without an error");
    }

    /// Aborts the coordinator, to simulate a crash.
    pub async fn kill(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }

    /// Returns an operator client for this coordinator.
    pub fn operator(&self) -> TestOperator {
        TestOperator::new(self.address)
    }
}

impl Drop for TestCoordinator {
    fn drop(&mut self) {
        self.stop.cancel();
        self.task.abort();
    }
}

/// The trainer that a test worker uses.
#[derive(Debug, Clone, Copy)]
pub enum TrainerKind {
    /// The real engine, on one shard of the digits dataset.
    Engine {
        /// Shard index and number of shards.
        share: (usize, usize),
        /// Number of training threads.
        threads: usize,
    },
    /// A stub that shrinks the weights.
    Toy(ShrinkTrainer),
    /// A stub that minimises a quadratic and follows the algorithm's local plan.
    Bowl(QuadraticTrainer),
    /// A stub with a custom model and no dataset.
    Own(CustomModelTrainer),
}

/// A running worker; aborted when dropped.
#[derive(Debug)]
pub struct TestWorker {
    task: JoinHandle<()>,
}

impl TestWorker {
    /// Starts a worker whose state directory is `dir/name`.
    pub fn start(address: SocketAddr, dir: &Path, name: &str, trainer: TrainerKind) -> Self {
        Self::start_with(address, dir, name, trainer, |_| ())
    }

    /// Like [`Self::start`], but lets the test modify the configuration.
    pub fn start_with(
        address: SocketAddr,
        dir: &Path,
        name: &str,
        trainer: TrainerKind,
        change: impl FnOnce(&mut site::Config),
    ) -> Self {
        let mut config = site::Config::new(name.parse().expect("a worker's name"));
        config.policy = site::config::policy::SitePolicy::for_demo();
        config.coordinator = format!("http://{address}");
        config.state_dir = dir.join(name);
        config.rules.own = AllowedCustomAlgorithms::Any(BlanketDecision::Allowed);
        if !matches!(trainer, TrainerKind::Own(_)) {
            config.datasets.insert(DATA.to_owned(), digits());
        }
        if let TrainerKind::Engine { share: (index, of), threads } = trainer {
            config.share = Some(site::DataShard { index, of });
            config.threads = threads;
        }
        change(&mut config);
        let task = tokio::spawn(async move {
            let deadline = Instant::now() + TEST_TIMEOUT;
            // Retry, because a killed worker's last step may still hold the state lock.
            loop {
                let result = match trainer {
                    TrainerKind::Engine { .. } => {
                        worker::run_with_engine(config.clone(), std::future::pending()).await
                    }
                    TrainerKind::Toy(toy) => {
                        worker::run_worker(
                            config.clone(),
                            Box::new(toy),
                            Arc::new(ProxyDialer::from_environment()),
                            std::future::pending(),
                        )
                        .await
                    }
                    TrainerKind::Bowl(bowl) => {
                        worker::run_worker(
                            config.clone(),
                            Box::new(bowl),
                            Arc::new(ProxyDialer::from_environment()),
                            std::future::pending(),
                        )
                        .await
                    }
                    TrainerKind::Own(own) => {
                        worker::run_worker(
                            config.clone(),
                            Box::new(own),
                            Arc::new(ProxyDialer::from_environment()),
                            std::future::pending(),
                        )
                        .await
                    }
                };
                assert!(Instant::now() < deadline, "the worker ended: {result:?}");
                sleep(Duration::from_millis(20)).await;
            }
        });
        Self { task }
    }

    /// Aborts the worker, to simulate a crash.
    pub async fn kill(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl Drop for TestWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A coordinator and its workers, sharing one temporary directory.
#[derive(Debug)]
pub struct TestFederation {
    /// The coordinator.
    pub coordinator: TestCoordinator,
    /// An operator client for the coordinator.
    pub operator: TestOperator,
    /// The workers, in order of start.
    pub workers: Vec<TestWorker>,
    dir: TempDir,
}

impl TestFederation {
    /// Starts a coordinator on a free port, without workers.
    pub async fn start() -> Self {
        Self::start_with(&coordinator::Config::default()).await
    }

    /// Starts a coordinator with custom limits, which apply until it restarts.
    pub async fn start_with(limits: &coordinator::Config) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let folder = dir.path().join("coordinator");
        let coordinator = TestCoordinator::start_with(&folder, ([127, 0, 0, 1], 0).into(), limits).await;
        Self { operator: coordinator.operator(), coordinator, workers: Vec::new(), dir }
    }

    /// Adds a worker.
    pub fn add(&mut self, name: &str, trainer: TrainerKind) {
        let worker = TestWorker::start(self.coordinator.address, &self.workers_dir(), name, trainer);
        self.workers.push(worker);
    }

    /// Adds a worker whose configuration the test changes.
    pub fn add_with(&mut self, name: &str, trainer: TrainerKind, change: impl FnOnce(&mut site::Config)) {
        let address = self.coordinator.address;
        let dir = self.workers_dir();
        self.workers.push(TestWorker::start_with(address, &dir, name, trainer, change));
    }

    /// Adds workers `w0`, `w1`, … with one shard each. They start in the given order, `apart_ms` apart.
    pub async fn add_sharded_workers(&mut self, order: &[usize], threads: usize, apart_ms: u64) {
        for &index in order {
            let trainer = TrainerKind::Engine { share: (index, order.len()), threads };
            self.add(&format!("w{index}"), trainer);
            sleep(Duration::from_millis(apart_ms)).await;
        }
    }

    /// Waits until `wanted` workers are connected.
    pub async fn wait_for_workers(&mut self, wanted: usize) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while self.operator.workers().await.iter().filter(|worker| worker.connected).count() < wanted {
            assert!(Instant::now() < deadline, "{wanted} workers do not connect");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Folder in which workers keep their state.
    pub fn workers_dir(&self) -> PathBuf {
        self.dir.path().join("workers")
    }

    /// Stops the coordinator and starts it again on its folder and port.
    pub async fn restart_coordinator(self) -> Self {
        self.restart_coordinator_after(|_| {}).await
    }

    /// Aborts the coordinator and starts a new one with the same directory and port.
    pub async fn crash_coordinator(self) -> Self {
        let Self { coordinator, operator, workers, dir } = self;
        let address = coordinator.address;
        let folder = dir.path().join("coordinator");
        coordinator.kill().await;
        let coordinator = TestCoordinator::start(&folder, address).await;
        Self { coordinator, operator, workers, dir }
    }

    /// Restarts the coordinator, and calls `meanwhile` on its directory while it is stopped.
    pub async fn restart_coordinator_after(self, meanwhile: impl FnOnce(&Path)) -> Self {
        let Self { coordinator, operator, workers, dir } = self;
        let address = coordinator.address;
        let folder = dir.path().join("coordinator");
        coordinator.stop().await;
        meanwhile(&folder);
        let coordinator = TestCoordinator::start(&folder, address).await;
        Self { coordinator, operator, workers, dir }
    }
}
