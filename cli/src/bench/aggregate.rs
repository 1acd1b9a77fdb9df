//! `starling bench aggregate`: arguments and output of the aggregation benchmark.

use crate::{exit::Failure, output};
use benchmarks::{
    Size,
    aggregate::{self, AggregateOptions, AggregateReport},
};
use serde_json::json;

/// Folds updates into an accumulator and compares with a plain pass over the same memory.
///
/// JSON: one object with updates, parameters, repeats, fold_seconds, pass_seconds (medians for all
/// updates), ratio, fold_gigabytes_per_second (20 bytes a scalar).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Updates in a round
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=40))]
    updates: u16,
    /// Scalars in an update; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "25M")]
    parameters: Size,
    /// Times that both are measured
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..=100))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
    fn options(&self) -> AggregateOptions {
        AggregateOptions { updates: self.updates, parameters: self.parameters, repeats: self.repeats }
    }
}

/// Measures and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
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
        "{} updates of {size} scalars: fold {:.1} ms, plain pass over the same memory {:.1} ms, ratio {:.2}, {rate:.1} GB/s",
        args.updates,
        fold * 1e3,
        pass * 1e3,
        fold / pass
    ))
}
