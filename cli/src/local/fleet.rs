//! Runs a coordinator and its workers as child processes on loopback, for the demo and the benchmarks. All
//! their files are kept in one folder for inspection.

use crate::{
    access::loopback::{self, path_to_str},
    client::{CoordinatorTarget, OperatorConnection},
    run::{RunNotice, follow},
    runtime::process::ChildProcess,
};
use causes::{CommandError, FailureCode};
use data::DataSource;
use futures::stream::{FuturesUnordered, StreamExt};
use proto::{event::RunEvent, v1};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

/// Time allowed for the coordinator to write its address file.
const START: Duration = Duration::from_secs(30);

/// Processes to start, and their data.
#[derive(Debug, Clone)]
pub(crate) struct FleetPlan {
    /// An existing folder for configurations, logs and state.
    pub(crate) folder: PathBuf,
    /// Number of workers; at least 1.
    pub(crate) workers: usize,
    /// The data set's name and source. Worker `i` gets shard `i`.
    pub(crate) data: (String, DataSource),
    /// Whether to use mutual TLS.
    pub(crate) tls: bool,
}

/// A running coordinator and its workers. The processes are killed on drop.
#[derive(Debug)]
pub(crate) struct Fleet {
    coordinator: ChildProcess,
    workers: Vec<ChildProcess>,
    target: CoordinatorTarget,
    _proxy: Option<tokio_util::task::AbortOnDropHandle<()>>,
}

#[derive(Serialize)]
struct CoordinatorFile<'a> {
    listen: &'a str,
    plaintext: bool,
    data_dir: PathBuf,
    data: BTreeMap<&'a str, &'a DataSource>,
    tls: Option<coordinator::TlsConfig>,
    store: Option<&'a toml::Value>,
}

/// Validity of a worker's join token in seconds.
const TOKEN_S: u64 = 3600;

impl FleetPlan {
    fn data(&self) -> BTreeMap<&str, &DataSource> {
        BTreeMap::from([(self.data.0.as_str(), &self.data.1)])
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Returns the coordinator's configuration.
    fn coordinator_file(&self) -> CoordinatorFile<'_> {
        let tls = self.tls.then(|| coordinator::TlsConfig::new(self.path("ca").join("authority.pem")));
        CoordinatorFile {
            listen: "127.0.0.1:0",
            plaintext: !self.tls,
            data_dir: self.path("coordinator"),
            data: self.data(),
            tls,
            store: None,
        }
    }

    fn target(&self, address: &str) -> CoordinatorTarget {
        let scheme = if self.tls { "https" } else { "http" };
        let identity = self.tls.then(|| self.path("ca").join("operator.pem"));
        CoordinatorTarget { coordinator: format!("{scheme}://{address}"), identity, insecure: false }
    }

    /// Returns the configuration of worker `index`.
    fn worker_file(&self, index: usize, url: &str) -> Result<site::Config, CommandError> {
        let name = loopback::name(index).parse().map_err(CommandError::internal)?;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Ok(site::Config {
            coordinator: url.to_owned(),
            state_dir: self.path(&loopback::name(index)),
            threads: (cores / self.workers).max(1),
            datasets: BTreeMap::from([self.data.clone()]),
            share: Some(site::DataShard { index, of: self.workers }),
            policy: site::config::policy::SitePolicy::for_demo(),
            ..site::Config::new(name)
        })
    }

    /// Starts a worker. With TLS, the worker gets its own join token.
    async fn start_worker(
        &self,
        index: usize,
        url: &str,
        operator: Option<&mut OperatorConnection>,
    ) -> Result<ChildProcess, CommandError> {
        let name = loopback::name(index);
        let token = match operator {
            Some(operator) => {
                let request = proto::v1::CreateTokenRequest {
                    uses: 1,
                    role: v1::Role::Worker.into(),
                    name: name.clone(),
                    valid_s: TOKEN_S,
                };
                Some(operator.create_token(request).await?.token)
            }
            None => None,
        };
        let config = self.worker_file(index, url)?;
        loopback::start(&self.folder, "worker", &name, &config, &[], token.as_deref())
    }
}

impl Fleet {
    /// Starts the coordinator, waits for its address, then starts the workers.
    pub(crate) async fn start(plan: &FleetPlan) -> Result<Self, CommandError> {
        Self::start_with(plan, None, None).await
    }

    /// Starts like [`Self::start`], with this `[store]` section, and this round-trip time between workers and coordinator.
    pub(crate) async fn start_with(
        plan: &FleetPlan,
        store: Option<&toml::Value>,
        delay: Option<Duration>,
    ) -> Result<Self, CommandError> {
        let address_file = plan.path("coordinator.address");
        remove_file(&address_file)?;
        if plan.tls {
            loopback::authority(&plan.folder)?;
        }
        let more = ["--address-file", path_to_str(&address_file)?];
        let config = CoordinatorFile { store, ..plan.coordinator_file() };
        let mut coordinator =
            loopback::start(&plan.folder, "coordinator", "coordinator", &config, &more, None)?;
        let address = tokio::select! {
            biased;
            dead = coordinator.wait_for_crash() => return Err(dead),
            address = read_address(&address_file) => address?,
        };
        let target = plan.target(&address);
        if store.is_some() {
            tokio::select! {
                biased;
                dead = coordinator.wait_for_crash() => return Err(dead),
                leads = wait_for_lease(&target, plan) => leads?,
            }
        }
        let mut operator = if plan.tls { Some(OperatorConnection::connect(&target).await?) } else { None };
        let (mut url, mut proxy) = (target.coordinator.clone(), None);
        if let Some(delay) = delay {
            let (near, task) = super::delay::start(address, delay).await.map_err(CommandError::internal)?;
            (url, proxy) = (plan.target(&near.to_string()).coordinator, Some(task));
        }
        let mut workers = Vec::new();
        for index in 0..plan.workers {
            workers.push(plan.start_worker(index, &url, operator.as_mut()).await?);
        }
        Ok(Self { coordinator, workers, target, _proxy: proxy })
    }

    /// Returns the coordinator's address and the operator identity for calling it.
    pub(crate) fn target(&self) -> &CoordinatorTarget {
        &self.target
    }

    /// Passes a run's events to `each` until the run ends or a child process exits unexpectedly.
    pub(crate) async fn follow(
        &mut self,
        run: &str,
        each: impl FnMut(RunNotice<'_>) -> Result<(), CommandError>,
    ) -> Result<RunEvent, CommandError> {
        let target = self.target.clone();
        let mut deaths: FuturesUnordered<_> = std::iter::once(&mut self.coordinator)
            .chain(&mut self.workers)
            .map(ChildProcess::wait_for_crash)
            .collect();
        tokio::select! {
            biased;
            Some(dead) = deaths.next() => Err(dead),
            ended = follow(&target, run, 0, each) => ended,
        }
    }

    /// Returns the peak resident memory of the coordinator and of the largest worker, in bytes.
    pub(crate) fn peak_memory(&self) -> (Option<u64>, Option<u64>) {
        let of = |process: &ChildProcess| process.id().and_then(crate::runtime::process::peak_memory);
        (of(&self.coordinator), self.workers.iter().filter_map(of).max())
    }

    /// Returns the process IDs of the coordinator and of the workers.
    pub(crate) fn ids(&self) -> (Option<u32>, Vec<u32>) {
        (self.coordinator.id(), self.workers.iter().filter_map(ChildProcess::id).collect())
    }

    /// Stops the workers, then the coordinator. The error lists the processes that did not stop cleanly.
    pub(crate) async fn stop(mut self) -> Result<(), CommandError> {
        self.workers.iter_mut().for_each(ChildProcess::ask_to_stop);
        let mut failures = Vec::new();
        for worker in self.workers {
            failures.extend(worker.wait().await.err());
        }
        self.coordinator.ask_to_stop();
        failures.extend(self.coordinator.wait().await.err());
        if failures.is_empty() {
            return Ok(());
        }
        let all: Vec<String> = failures.into_iter().map(|failure| failure.message).collect();
        Err(CommandError::internal(all.join("\n       ")))
    }
}

/// Waits until a coordinator with a shared store has become the leader.
async fn wait_for_lease(target: &CoordinatorTarget, plan: &FleetPlan) -> Result<(), CommandError> {
    let call = async || OperatorConnection::connect(target).await?.workers().await;
    let wait = async {
        while call().await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(START, wait).await.map_err(|_| {
        let log = crate::runtime::process::tail(&plan.path("logs").join("coordinator.log"));
        let text = format!(
            "the coordinator did not lead within {} s; check that its store is reachable and unused\n{log}",
            START.as_secs()
        );
        CommandError::new(FailureCode::Unavailable, text)
    })
}

fn remove_file(path: &Path) -> Result<(), CommandError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(CommandError::new(FailureCode::Create, format!("cannot replace {}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

/// Waits for an address file and returns its contents. The file is created by a rename, so it is never
/// partial.
pub(crate) async fn read_address(file: &Path) -> Result<String, CommandError> {
    let wait = async {
        loop {
            if let Ok(text) = tokio::fs::read_to_string(file).await {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(START, wait).await.map_err(|_| {
        CommandError::internal(format!("the coordinator did not listen within {} s", START.as_secs()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::config::ConfigLayers;

    #[test]
    fn child_processes_can_parse_their_generated_configurations() {
        let folder = tempfile::tempdir().unwrap();
        let data = ("digits".to_owned(), DataSource::Digits { train: 100, test: 20, seed: 1 });
        let plan = FleetPlan { folder: folder.path().to_owned(), workers: 3, data, tls: true };
        let file = folder.path().join("x.toml");
        std::fs::write(&file, toml::to_string(&plan.coordinator_file()).unwrap()).unwrap();
        let (settings, config) =
            crate::daemons::coordinator::configure(&ConfigLayers::read(&file).unwrap()).unwrap();
        assert_eq!(settings.data["digits"], plan.data.1);
        assert_eq!(config.data_dir, folder.path().join("coordinator"));
        assert_eq!(config.tls.as_ref().unwrap().authority, folder.path().join("ca/authority.pem"));
        let config = plan.worker_file(2, "http://127.0.0.1:5").unwrap();
        std::fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
        let config = crate::runtime::worker_config::configure(&ConfigLayers::read(&file).unwrap()).unwrap();
        assert_eq!(config.name.as_str(), "worker-3");
        assert_eq!(config.share, Some(site::DataShard { index: 2, of: 3 }));
        assert_eq!(config.datasets["digits"], plan.data.1);
    }
}
