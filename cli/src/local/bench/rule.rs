//! `starling bench rule`: arguments and output of the benchmark of a custom algorithm.

use crate::{local::rule, terminal::output};
use benchmarks::ModelSize;
use causes::CommandError;
use serde_json::json;

/// Compares the server step of a custom algorithm with that of a built-in one.
///
/// JSON fields: rule, against, parameters, seconds and against_seconds (medians), ratio.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchRuleArgs {
    /// The custom algorithm, as FILE.py:CLASS
    rule: String,
    /// Built-in algorithm to compare with, using its default settings
    #[arg(long, value_name = "KIND", default_value = "fedavg")]
    against: String,
    /// Number of model parameters; accepts the suffixes k, M and G
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: ModelSize,
    /// Number of repetitions
    #[arg(long, value_name = "N", default_value_t = 31, value_parser = clap::value_parser!(u16).range(1..=1000))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark and prints the results.
pub(crate) fn measure(args: &BenchRuleArgs) -> Result<(), CommandError> {
    let size = args.parameters.get();
    benchmarks::custom_algorithm::check_memory(size)?;
    let program = rule::read(&args.rule)?;
    let [seconds, against] =
        benchmarks::custom_algorithm::measure(&program, &args.against, size, args.repeats)?;
    let ratio = seconds / against;
    if args.json {
        return output::line(json!({
            "rule": program.name, "against": args.against, "parameters": size, "seconds": seconds,
            "against_seconds": against, "ratio": ratio,
        }));
    }
    let ours = seconds * 1e3;
    let theirs = against * 1e3;
    output::line(format!(
        "server step of {size} parameters: {} {ours:.2} ms, {} {theirs:.2} ms, ratio {ratio:.2}",
        program.name, args.against
    ))
}
