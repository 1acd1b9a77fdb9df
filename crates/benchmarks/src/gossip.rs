//! Measures the duration and traffic of a gossip round without training.
//!
//! Real peers connect over TLS and use the `flat` model. The first two rounds are excluded, because they open
//! connections and touch memory for the first time.

use causes::CommandError;
use serde_json::{Value, json};
use std::path::Path;

/// Number of warm-up rounds, which are not measured.
const WARM_UP_ROUNDS: u64 = 2;

/// Federation that the gossip benchmark runs.
#[derive(Debug, Clone)]
pub struct GossipOptions {
    /// Number of peers.
    pub peers: u16,
    /// Name of the communication topology.
    pub topology: String,
    /// Name of the gossip algorithm.
    pub algorithm: String,
    /// Number of rounds to measure.
    pub rounds: u64,
}

/// Resource use and metrics of a finished decentralised run.
#[derive(Debug)]
pub struct PeerMeasurements {
    /// Processor seconds of all peers together.
    pub cpu_seconds: f64,
    /// Peak resident memory of the largest peer.
    pub peak_bytes: Option<u64>,
    /// Metrics records of the first peer, one for each round.
    pub metrics: Vec<Value>,
}

/// Measures one model size and returns the result as a JSON object. `run_peers` receives a working folder and the text of
/// a run file, and runs the peer processes to the end.
pub async fn measure(
    options: &GossipOptions,
    parameters: u64,
    run_peers: impl AsyncFnOnce(&Path, String) -> Result<PeerMeasurements, CommandError>,
) -> Result<Value, CommandError> {
    let folder = tempfile::tempdir().map_err(CommandError::internal)?;
    let peers = usize::from(options.peers);
    let rounds = options.rounds + WARM_UP_ROUNDS;
    // Set the retry interval high enough that a share is not resent while it is in transit or being stored.
    // In the first round, this is also the wait for peers that were not yet listening.
    let retry = (parameters / 500).clamp(500 * u64::from(options.peers), 600_000);
    let run = format!(
        "name = \"bench\"\nmode = \"decentralised\"\nrounds = {rounds}\n[model]\nkind = \"flat\"\n\
         parameters = {parameters}\n[data]\nname = \"none\"\n[algorithm]\nkind = \"{}\"\n[evaluation]\nevery = 0\n\
         [topology]\nkind = \"{}\"\nnodes = {peers}\nretry_ms = {retry}\n",
        options.algorithm, options.topology
    );
    let spec = spec::RunSpec::from_toml(&run).map_err(CommandError::usage)?;
    let report = spec.mixing().map_err(CommandError::usage)?.report(rounds);
    let PeerMeasurements { cpu_seconds: spent, peak_bytes: peak, metrics: lines } =
        run_peers(folder.path(), run).await?;
    let sorted = |key: &str| {
        let counted = lines.iter().filter(|line| line["round"].as_u64() >= Some(WARM_UP_ROUNDS));
        let mut values: Vec<f64> = counted.filter_map(|line| line[key].as_f64()).collect();
        values.sort_by(f64::total_cmp);
        values
    };
    let seconds = sorted("seconds");
    let sent = sorted("bytes_sent");
    let median = |values: &[f64]| values.get(values.len() / 2).copied();
    Ok(json!({
        "peers": peers, "parameters": parameters, "topology": options.topology, "algorithm": options.algorithm,
        "rounds": seconds.len(), "seconds_median": median(&seconds), "seconds_min": seconds.first(),
        "seconds_max": seconds.last(), "bytes_sent": median(&sent),
        "bytes_expected": report.bytes.per_parameter * parameters as f64 + report.bytes.fixed,
        "cpu_seconds": spent / rounds as f64, "peak_bytes": peak,
    }))
}
