//! Runs the peers of one run as child processes on loopback, for the demo and the benchmarks.

pub(crate) use crate::access::loopback::name;
use crate::{
    access::{
        ca,
        loopback::{self, CERTIFICATE_LIFETIME_S},
    },
    client::peer::{CallerIdentity, PeerQueryClient},
    runtime::process::ChildProcess,
    terminal::output,
};
use ::peer::Config;
use ::site::{DataShard, config::custom_algorithms::AlgorithmPolicy};
use causes::{CommandError, FailureCode};
use data::DataSource;
use proto::v1::PeerStatusReply;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time without progress after which the peers are considered stuck.
const STUCK: Duration = Duration::from_mins(5);

/// Peers to start, their run and their data.
pub(crate) struct PeersPlan<'a> {
    /// An existing folder for configurations, certificates, logs and state.
    pub(crate) folder: &'a Path,
    pub(crate) peers: usize,
    /// The run file's content.
    pub(crate) run: String,
    /// The data set's name and source. Peer `i` gets shard `i`.
    pub(crate) data: Option<(String, DataSource)>,
}

/// Running peers; killed when dropped.
pub(crate) struct LocalPeers {
    processes: Vec<ChildProcess>,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) asked: PeerQueryClient,
    logs: PathBuf,
}

impl PeersPlan<'_> {
    /// Creates the authority if necessary, writes certificates and configurations, and starts all peers.
    pub(crate) fn start(&self) -> Result<LocalPeers, CommandError> {
        output::write_file(&self.folder.join("run.toml"), true, &[self.run.as_bytes()])?;
        let authority = loopback::authority(self.folder)?;
        // Use fixed addresses, so that a restarted peer keeps its address.
        let addresses = loopback::free_addresses(self.peers).map_err(CommandError::internal)?;
        let mut processes = Vec::new();
        for index in 0..self.peers {
            let name = name(index);
            let config = self.config(index, &addresses)?;
            ca::issue_peer_certificate(
                &authority.join("authority.pem"),
                &name,
                CERTIFICATE_LIFETIME_S,
                &config.identity,
            )?;
            processes.push(loopback::start(self.folder, "peer", &name, &config, &[], None)?);
        }
        let who = CallerIdentity { identity: authority.join("operator.pem"), members: None };
        Ok(LocalPeers {
            processes,
            addresses,
            asked: PeerQueryClient::new(&who)?,
            logs: self.folder.join("logs"),
        })
    }

    fn config(&self, index: usize, addresses: &[SocketAddr]) -> Result<Config, CommandError> {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let state_dir = self.folder.join(name(index));
        Ok(Config {
            name: name(index).parse().map_err(CommandError::internal)?,
            run: self.folder.join("run.toml"),
            listen: addresses[index],
            advertise: None,
            bootstrap: addresses.iter().take(2).map(ToString::to_string).collect(),
            identity: state_dir.join("identity.pem"),
            ledger_dir: None,
            revoked: None,
            state_dir,
            threads: (cores / self.peers).max(1),
            datasets: self.data.iter().cloned().collect::<BTreeMap<_, _>>(),
            models: [].into(),
            pretrained: None,
            rules: AlgorithmPolicy::default(),
            weights: None,
            share: Some(DataShard { index, of: self.peers }),
            until_done: false,
            final_model: None,
            members: None,
            policy: ::site::config::policy::SitePolicy::for_demo(),
            budgets: BTreeMap::new(),
            device: engine::cuda::DeviceSelection::default(),
            precision: engine::cuda::Precision::default(),
            describes_data: None,
            tells_scores: true,
            model_readers: vec!["operator *".to_owned()],
        })
    }
}

impl LocalPeers {
    /// Waits until every live peer has finished all rounds. Calls `on_progress` with the slowest peer's round and
    /// the number of responding peers. If a peer dies, the others continue.
    pub(crate) async fn wait_until_finished(
        &mut self,
        mut on_progress: impl FnMut(u64, usize),
    ) -> Result<Vec<(SocketAddr, PeerStatusReply)>, CommandError> {
        let mut moved = Instant::now();
        let mut slowest = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut statuses = Vec::new();
            let mut running = 0;
            for (process, address) in self.processes.iter_mut().zip(&self.addresses) {
                if !process.is_running() {
                    continue;
                }
                running += 1;
                if let Ok(status) = self.asked.status(&address.to_string()).await {
                    statuses.push((*address, status));
                }
            }
            if running == 0 {
                return Err(self.processes[0].wait_for_crash().await);
            }
            let least = statuses.iter().map(|(_, status)| status.round).min().unwrap_or(0);
            if least != slowest {
                (moved, slowest) = (Instant::now(), least);
            }
            on_progress(least, statuses.len());
            if statuses.len() == running && statuses.iter().all(|(_, status)| is_done(status)) {
                return Ok(statuses);
            }
            if moved.elapsed() > STUCK {
                let text = format!(
                    "no peer has made progress for {} s; see {}",
                    STUCK.as_secs(),
                    self.logs.display()
                );
                return Err(CommandError::new(FailureCode::Failed, text));
            }
        }
    }

    /// Returns the process IDs of the running peers.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.processes.iter().filter_map(ChildProcess::id).collect()
    }

    /// Stops the remaining peers. A peer that exited earlier is not an error, because runs tolerate peer
    /// failures.
    pub(crate) async fn stop(mut self) -> Result<(), CommandError> {
        let with = |mut process: ChildProcess| (process.is_running(), process);
        let (mut running, ended): (Vec<_>, Vec<_>) =
            self.processes.drain(..).map(with).partition(|(running, _)| *running);
        for (_, process) in &ended {
            output::note(format!("{} ended before the run did", process.name()));
        }
        for (_, process) in &mut running {
            process.ask_to_stop();
        }
        let mut failures = Vec::new();
        for (_, process) in running {
            failures.extend(process.wait().await.err());
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }
}

/// Returns true if a peer has finished all rounds and recorded the last round's metrics.
fn is_done(status: &PeerStatusReply) -> bool {
    let metrics: Value = serde_json::from_str(&status.metrics).unwrap_or_default();
    status.phase == "finished" && metrics["round"].as_u64() == status.rounds.checked_sub(1)
}

/// Reads the records of a peer's `metrics.jsonl`.
pub(crate) fn metrics(state_dir: &Path) -> Result<Vec<Value>, CommandError> {
    let lines = output::read_text(&state_dir.join("metrics.jsonl"))?;
    Ok(lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}
