//! `starling bench gossip`: arguments and output of the benchmark with real peers.

use super::cluster::LocalCluster;
use crate::{
    daemons::peer::fleet::{PeersPlan, metrics, name},
    runtime::{lifecycle, process},
    table,
    terminal::output,
};
use benchmarks::{
    ModelSize,
    gossip::{self, GossipOptions, PeerMeasurements},
    round::{self, RoundCase},
};
use causes::CommandError;
use std::path::Path;

/// Measures the time and traffic of a gossip round between real peers over TLS, without training.
///
/// For comparison, it then measures a federated round of as many workers, also over TLS.
///
/// JSON fields (one object per model size): peers, parameters, topology, algorithm, rounds, seconds_median,
/// seconds_min, seconds_max, bytes_sent (median per round, by the first peer), bytes_expected (from the
/// topology report), cpu_seconds (per round, all peers), peak_bytes (of the largest peer), federated_seconds (median),
/// ratio_federated (gossip / federated).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchGossipArgs {
    /// Number of peers
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..=256))]
    peers: u16,
    /// Model sizes in parameters; accepts the suffixes k, M and G
    #[arg(long, value_name = "P,…", value_delimiter = ',', default_values = ["1M", "10M"])]
    parameters: Vec<ModelSize>,
    /// Communication topology (see `starling topology list`)
    #[arg(long, value_name = "KIND", default_value = "one-peer-exponential")]
    topology: String,
    /// Decentralised algorithm
    #[arg(long, value_name = "KIND", default_value = "sgp")]
    algorithm: String,
    /// Rounds to measure
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchGossipArgs {
    fn options(&self) -> GossipOptions {
        GossipOptions {
            peers: self.peers,
            topology: self.topology.clone(),
            algorithm: self.algorithm.clone(),
            rounds: self.rounds,
        }
    }
}

/// Runs the benchmark for each model size and prints the results.
pub(crate) async fn measure(args: &BenchGossipArgs) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    for size in &args.parameters {
        if !args.json {
            output::note(format!("measuring {} peers with {} parameters", args.peers, size.get()));
        }
        let peers = async |folder: &Path, run| Ok(run_peers(folder, args.peers.into(), run).await?);
        let measured = async { gossip::measure(&args.options(), size.get(), peers).await };
        let mut found = lifecycle::interruptible(measured).await?;
        let case = RoundCase {
            workers: args.peers,
            parameters: size.get(),
            rounds: args.rounds,
            format: None,
            tls: true,
        };
        let federated =
            Box::pin(round::measure::<LocalCluster>(&case, None, &|| ())).await?.json()["seconds_median"]
                .as_f64();
        found["federated_seconds"] = federated.into();
        found["ratio_federated"] = found["seconds_median"]
            .as_f64()
            .zip(federated)
            .map(|(gossip, federated)| gossip / federated)
            .into();
        if args.json {
            output::line(&found)?;
        }
        let cell =
            |key: &str| found[key].as_f64().map_or_else(|| "–".to_owned(), |value| format!("{value:.3}"));
        let bytes =
            |key: &str| found[key].as_f64().map_or_else(|| "–".to_owned(), |b| table::bytes(b as u64));
        rows.push(vec![
            size.get().to_string(),
            cell("seconds_median"),
            cell("seconds_min"),
            cell("seconds_max"),
            bytes("bytes_sent"),
            bytes("bytes_expected"),
            cell("cpu_seconds"),
            bytes("peak_bytes"),
            cell("federated_seconds"),
            cell("ratio_federated"),
        ]);
    }
    if args.json {
        return Ok(());
    }
    let heading = [
        "parameters",
        "median s",
        "min s",
        "max s",
        "sent",
        "expected",
        "cpu s",
        "peak",
        "federated s",
        "ratio",
    ];
    output::line(table::table(&heading, &rows))
}

/// Runs the peers as child processes until the run ends.
async fn run_peers(folder: &Path, peers: usize, run: String) -> Result<PeerMeasurements, CommandError> {
    let mut fleet = PeersPlan { folder, peers, run, data: None }.start()?;
    let ids = fleet.ids();
    let cpu = |ids: &[u32]| ids.iter().filter_map(|id| process::cpu_seconds(*id)).sum::<f64>();
    let finished = fleet.wait_until_finished(|_, _| {}).await;
    let spent = cpu(&ids);
    let peak = ids.iter().filter_map(|id| process::peak_memory(*id)).max();
    fleet.stop().await?;
    finished?;
    let lines = metrics(&folder.join(name(0)))?;
    Ok(PeerMeasurements { cpu_seconds: spent, peak_bytes: peak, metrics: lines })
}
