//! `starling bench mixing`: arguments and output of the in-process gossip benchmark.

use crate::{exit::Failure, output, table};
use benchmarks::{
    Size,
    mixing::{self, MixingOptions},
};

/// Measures a gossip round of simulated peers: the mixing machines of all of them in one process.
///
/// JSON: one object a line for each number of peers, with peers, parameters, topology, algorithm, rounds, seconds
/// (a round of all peers, on one thread, median), seconds_each (of one peer), bytes_each (that a peer sends in a
/// round), copy_seconds (of a plain copy of all vectors that are sent, from memory to memory), ratio (seconds over
/// copy_seconds), kernel_seconds (splitting shares off and adding them alone, push mode) and kernel_ratio (that over
/// the three copies that it moves).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of peers
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values = ["8", "32", "128"])]
    peers: Vec<u16>,
    /// Scalars of the model; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: Size,
    /// Topology: which peers talk to which
    #[arg(long, value_name = "KIND", default_value = "one-peer-exponential")]
    topology: String,
    /// How peers mix
    #[arg(long, value_name = "KIND", default_value = "sgp")]
    algorithm: String,
    /// Rounds to measure
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
    fn options(&self) -> MixingOptions {
        MixingOptions {
            parameters: self.parameters,
            topology: self.topology.clone(),
            algorithm: self.algorithm.clone(),
            rounds: self.rounds,
        }
    }
}

/// Measures all and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for peers in &args.peers {
        let found = mixing::one(&args.options(), *peers)?;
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
        &["peers", "ms a round", "ms each", "sent by each", "× a copy", "loops × their copies"],
        &rows,
    ))
}
