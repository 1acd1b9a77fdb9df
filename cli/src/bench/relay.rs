//! `starling bench relay`: arguments and output of the relay benchmark.

use super::cluster::LocalCluster;
use crate::{exit::Failure, output, table};
use benchmarks::{
    Rounds,
    relay::{self, RelayOptions, RelayReport},
    small_size,
};
use proto::event::Metrics;
use serde_json::{Value, json};

/// Measures rounds of many workers, connected to one coordinator and behind relays.
///
/// Coordinator and relays are processes of their own; the workers are real ones inside this process. JSON: one object
/// with regions, workers (in each), parameters, rounds, flat and relayed, each with bytes_down, bytes_up (of the
/// coordinator, in a round), round_seconds_median, round_cpu_seconds (of the coordinator).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Regions, each with a relay
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    regions: u32,
    /// Workers of each region
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=500))]
    workers: u32,
    /// Scalars of the model; k and M are thousands and millions
    #[arg(long, value_name = "P", default_value_t = 100_000, value_parser = small_size::<1>)]
    parameters: u32,
    /// Rounds that are counted; one more opens connections
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
    fn options(&self) -> RelayOptions {
        RelayOptions {
            regions: self.regions,
            workers: self.workers,
            parameters: self.parameters,
            rounds: self.rounds,
        }
    }
}

/// Measurements of one federation.
fn json(rounds: &Rounds) -> Value {
    json!({
        "bytes_down": mean(rounds, |round| round.bytes_down), "bytes_up": mean(rounds, |round| round.bytes_up),
        "round_seconds_median": rounds.seconds().0, "round_cpu_seconds": rounds.cpu(),
    })
}

/// Mean of a number over the counted rounds.
fn mean(rounds: &Rounds, number: impl Fn(&Metrics) -> u64) -> u64 {
    let counted = rounds.counted();
    counted.iter().map(number).sum::<u64>() / counted.len().max(1) as u64
}

/// Measures and prints.
pub(crate) async fn measure(args: &Args) -> Result<(), Failure> {
    let RelayReport { flat, relayed } = relay::measure::<LocalCluster>(&args.options()).await?;
    let Args { regions, workers, parameters, rounds, json: as_json } = args;
    if *as_json {
        return output::line(json!({
            "regions": regions, "workers": workers, "parameters": parameters, "rounds": rounds,
            "flat": json(&flat), "relayed": json(&relayed),
        }));
    }
    let row =
        |what: &str, show: &dyn Fn(&Rounds) -> String| vec![what.to_owned(), show(&flat), show(&relayed)];
    let rows = [
        row("bytes from the coordinator, a round", &|m| table::bytes(mean(m, |round| round.bytes_down))),
        row("bytes to it", &|m| table::bytes(mean(m, |round| round.bytes_up))),
        row("seconds of a round, median", &|m| format!("{:.2}", m.seconds().0)),
        row("the coordinator's processor time", &|m| format!("{:.2} s", m.cpu())),
    ];
    output::line(table::table(&["", "flat", "relays"], &rows))
}
