//! `starling bench relay`: arguments and output of the relay benchmark.

use super::cluster::LocalCluster;
use crate::{table, terminal::output};
use benchmarks::{
    RoundMeasurements, parse_small_size,
    relay::{self, RelayOptions, RelayReport},
};
use causes::CommandError;
use proto::event::RoundMetrics;
use serde_json::{Value, json};

/// Compares rounds with workers connected directly and through relays.
///
/// The coordinator and the relays run as separate processes. The workers are real workers that run inside
/// this process.
///
/// JSON fields: regions, workers (per region), parameters, rounds, flat, relayed. Both flat and relayed
/// contain the coordinator's per-round bytes_down, bytes_up, round_seconds_median and round_cpu_seconds.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchRelayArgs {
    /// Number of regions, each with one relay
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    regions: u32,
    /// Workers per region
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=500))]
    workers: u32,
    /// Number of model parameters; accepts the suffixes k and M
    #[arg(long, value_name = "P", default_value_t = 100_000, value_parser = parse_small_size::<1>)]
    parameters: u32,
    /// Rounds to measure, after one warm-up round that opens the connections
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchRelayArgs {
    fn options(&self) -> RelayOptions {
        RelayOptions {
            regions: self.regions,
            workers: self.workers,
            parameters: self.parameters,
            rounds: self.rounds,
        }
    }
}

/// Returns the measurements of one federation as JSON.
fn json(rounds: &RoundMeasurements) -> Value {
    json!({
        "bytes_down": mean(rounds, |round| round.bytes_down), "bytes_up": mean(rounds, |round| round.bytes_up),
        "round_seconds_median": rounds.seconds().0, "round_cpu_seconds": rounds.cpu(),
    })
}

/// Returns the mean of a metric over the measured rounds.
fn mean(rounds: &RoundMeasurements, number: impl Fn(&RoundMetrics) -> u64) -> u64 {
    let counted = rounds.measured_rounds();
    counted.iter().map(number).sum::<u64>() / counted.len().max(1) as u64
}

/// Runs the benchmark and prints the results.
pub(crate) async fn measure(args: &BenchRelayArgs) -> Result<(), CommandError> {
    let RelayReport { flat, relayed } = relay::measure::<LocalCluster>(&args.options()).await?;
    let BenchRelayArgs { regions, workers, parameters, rounds, json: as_json } = args;
    if *as_json {
        return output::line(json!({
            "regions": regions, "workers": workers, "parameters": parameters, "rounds": rounds,
            "flat": json(&flat), "relayed": json(&relayed),
        }));
    }
    let row = |what: &str, show: &dyn Fn(&RoundMeasurements) -> String| {
        vec![what.to_owned(), show(&flat), show(&relayed)]
    };
    let rows = [
        row("coordinator bytes sent per round", &|m| table::bytes(mean(m, |round| round.bytes_down))),
        row("coordinator bytes received per round", &|m| table::bytes(mean(m, |round| round.bytes_up))),
        row("median seconds per round", &|m| format!("{:.2}", m.seconds().0)),
        row("the coordinator's processor time", &|m| format!("{:.2} s", m.cpu())),
    ];
    output::line(table::table(&["", "flat", "relays"], &rows))
}
