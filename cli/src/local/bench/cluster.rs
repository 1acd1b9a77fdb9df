//! Runs the coordinator, workers and relays of a benchmark as child processes of this binary.

use crate::{
    access::loopback,
    client::OperatorConnection,
    local::fleet::{Fleet, FleetPlan, read_address},
    run::{self, RunNotice},
    runtime::{lifecycle, process::ChildProcess},
    terminal::event::LoggedEvent,
};
use benchmarks::{Cluster, ClusterPlan};
use causes::CommandError;
use proto::event::{RoundMetrics, RunEvent};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The processes of one benchmark.
pub(super) struct LocalCluster {
    plan: FleetPlan,
    fleet: Fleet,
    relays: Vec<ChildProcess>,
    operator: Option<OperatorConnection>,
}

impl LocalCluster {
    /// Starts the processes. `store` is the coordinator's `[store]` section, and `delay` the workers' round-trip time.
    pub(super) async fn start_with(
        plan: &ClusterPlan,
        store: Option<&toml::Value>,
        delay: Option<std::time::Duration>,
    ) -> Result<Self, CommandError> {
        let ClusterPlan { folder, workers, data, tls } = plan.clone();
        let plan = FleetPlan { folder, workers, data, tls };
        let fleet = Fleet::start_with(&plan, store, delay).await?;
        Ok(Self { plan, fleet, relays: Vec::new(), operator: None })
    }
}

impl Cluster for LocalCluster {
    fn raise_file_limit() -> u64 {
        platform::system::raise_file_limit()
    }

    async fn interruptible<T>(
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        lifecycle::interruptible(work).await
    }

    async fn start(plan: &ClusterPlan) -> Result<Self, CommandError> {
        Self::start_with(plan, None, None).await
    }

    async fn start_relay(&mut self, name: &str) -> Result<String, CommandError> {
        let program = std::env::current_exe().map_err(CommandError::internal)?;
        let (relay, url) = start_relay(&program, &self.plan.folder, name, self.url()).await?;
        self.relays.push(relay);
        Ok(url)
    }

    fn url(&self) -> &str {
        &self.fleet.target().coordinator
    }

    fn ids(&self) -> (Option<u32>, Vec<u32>) {
        self.fleet.ids()
    }

    fn peak_memory(&self) -> (Option<u64>, Option<u64>) {
        self.fleet.peak_memory()
    }

    async fn connected_workers(&mut self) -> Result<usize, CommandError> {
        let operator = match &mut self.operator {
            Some(operator) => operator,
            None => self.operator.insert(OperatorConnection::connect(self.fleet.target()).await?),
        };
        Ok(operator.workers().await?.iter().filter(|worker| worker.connected).count())
    }

    async fn submit(&self, spec: String) -> Result<String, CommandError> {
        Ok(OperatorConnection::connect(self.fleet.target()).await?.submit(spec).await?.id)
    }

    async fn follow(
        &mut self,
        run: &str,
        mut on_round: impl FnMut(&RoundMetrics) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let each = |notice: RunNotice<'_>| match notice {
            RunNotice::Event(LoggedEvent { event: Some(RunEvent::RoundMetrics { metrics }), .. }) => {
                Ok(on_round(metrics)?)
            }
            _ => Ok(()),
        };
        let ended = self.fleet.follow(run, each).await?;
        run::run_outcome(run, &ended)
    }

    async fn stop(self) -> Result<(), CommandError> {
        drop(self.operator);
        for mut relay in self.relays {
            relay.ask_to_stop();
            relay.wait().await?;
        }
        self.fleet.stop().await
    }
}

/// Configuration of a relay.
#[derive(Serialize)]
struct RelayFile<'a> {
    name: &'a str,
    coordinator: &'a str,
    listen: &'a str,
    plaintext: bool,
    data_dir: PathBuf,
}

/// Starts a relay in front of the coordinator `above`, and returns it with its URL.
pub(super) async fn start_relay(
    program: &Path,
    folder: &Path,
    name: &str,
    above: &str,
) -> Result<(ChildProcess, String), CommandError> {
    let address = folder.join(format!("{name}.address"));
    let file = RelayFile {
        name,
        coordinator: above,
        listen: "127.0.0.1:0",
        plaintext: true,
        data_dir: folder.join(name),
    };
    let more = ["--address-file", loopback::path_to_str(&address)?];
    let mut relay = loopback::start_program(program, folder, "relay", name, &file, &more, None)?;
    let address = tokio::select! {
        biased;
        dead = relay.wait_for_crash() => return Err(dead),
        address = read_address(&address) => address?,
    };
    Ok((relay, format!("http://{address}")))
}
