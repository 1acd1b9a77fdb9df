//! `starling bench aggregate`: arguments and output of the aggregation benchmark.

use crate::terminal::output;
use benchmarks::{
    ModelSize,
    aggregate::{self, AggregateOptions, AggregateReport},
};
use causes::CommandError;
use serde_json::json;

/// Measures aggregation against a plain pass over the same memory.
///
/// JSON fields: updates, parameters, repeats, fold_seconds (median time to accumulate all updates),
/// pass_seconds (median time of the plain pass), ratio, fold_gigabytes_per_second (at 20 bytes per
/// parameter).
#[derive(Debug, clap::Args)]
pub(crate) struct BenchAggregateArgs {
    /// Number of updates per round
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=40))]
    updates: u16,
    /// Parameters per update; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "25M")]
    parameters: ModelSize,
    /// Number of repetitions
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..=100))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl BenchAggregateArgs {
    fn options(&self) -> AggregateOptions {
        AggregateOptions { updates: self.updates, parameters: self.parameters, repeats: self.repeats }
    }
}

/// Runs the benchmark and prints the results.
pub(crate) fn measure(args: &BenchAggregateArgs) -> Result<(), CommandError> {
    let AggregateReport { fold, pass, rate } = aggregate::measure(&args.options())?;
    let size = args.parameters.get();
    if args.json {
        return output::line(json!({
            "updates": args.updates,
            "parameters": size,
            "repeats": args.repeats,
            "fold_seconds": fold,
            "pass_seconds": pass,
            "ratio": fold / pass,
            "fold_gigabytes_per_second": rate,
        }));
    }
    output::line(format!(
        "{} updates of {size} parameters: aggregation {:.1} ms, plain pass over the same memory {:.1} ms, \
         ratio {:.2}, {rate:.1} GB/s",
        args.updates,
        fold * 1e3,
        pass * 1e3,
        fold / pass
    ))
}
