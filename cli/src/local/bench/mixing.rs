//! `starling bench mixing`: arguments and output of the in-process gossip benchmark.

use crate::{table, terminal::output};
use benchmarks::{
    ModelSize,
    mixing::{self, MixingOptions},
};
use causes::CommandError;

/// Measures a gossip round between simulated peers in one process.
///
/// JSON fields (one object per peer count): peers, parameters, topology, algorithm, rounds, seconds (median
/// for one round of all peers on one thread), seconds_each (per peer), bytes_each (sent per peer and round),
/// copy_seconds (an in-memory copy of all sent vectors), ratio (seconds / copy_seconds), kernel_seconds (only
/// splitting and adding shares, in push mode), kernel_ratio (kernel_seconds relative to the three copies that
/// the kernels make).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchMixingArgs {
    /// Peer counts to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values = ["8", "32", "128"])]
    peers: Vec<u16>,
    /// Number of model parameters; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: ModelSize,
    /// Communication topology (see `starling topology list`)
    #[arg(long, value_name = "KIND", default_value = "one-peer-exponential")]
    topology: String,
    /// Decentralised algorithm
    #[arg(long, value_name = "KIND", default_value = "sgp")]
    algorithm: String,
    /// Rounds to measure
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchMixingArgs {
    fn options(&self) -> MixingOptions {
        MixingOptions {
            parameters: self.parameters,
            topology: self.topology.clone(),
            algorithm: self.algorithm.clone(),
            rounds: self.rounds,
        }
    }
}

/// Runs the benchmark for each peer count and prints the results.
pub(crate) fn measure(args: &BenchMixingArgs) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    for peers in &args.peers {
        let found = mixing::measure(&args.options(), *peers)?;
        if args.json {
            output::line(&found)?;
        }
        let cell = |key: &str, scale: f64, digits: usize| {
            found[key].as_f64().map_or_else(|| "–".to_owned(), |value| format!("{:.digits$}", value * scale))
        };
        rows.push(vec![
            peers.to_string(),
            cell("seconds", 1e3, 1),
            cell("seconds_each", 1e3, 2),
            table::bytes(found["bytes_each"].as_f64().unwrap_or_default() as u64),
            cell("ratio", 1.0, 2),
            cell("kernel_ratio", 1.0, 2),
        ]);
    }
    if args.json {
        return Ok(());
    }
    output::line(table::table(
        &["peers", "ms/round", "ms/peer", "sent per peer", "ratio to copy", "kernel ratio"],
        &rows,
    ))
}
