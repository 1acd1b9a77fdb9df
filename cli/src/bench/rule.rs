//! `starling bench rule`: arguments and output of the benchmark of a custom algorithm.

use crate::{exit::Failure, output, rule};
use benchmarks::Size;
use serde_json::json;

/// Measures the server step of an algorithm of your own beside one of the program's.
///
/// JSON: one object with rule, against, parameters, seconds, against_seconds (medians), ratio.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The class, as FILE.py:CLASS
    rule: String,
    /// The algorithm beside it, with the defaults of its keys
    #[arg(long, value_name = "KIND", default_value = "fedavg")]
    against: String,
    /// Scalars of the model; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: Size,
    /// Times that both are measured
    #[arg(long, value_name = "N", default_value_t = 31, value_parser = clap::value_parser!(u16).range(1..=1000))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Measures and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let size = args.parameters.get();
    benchmarks::rule::check_memory(size)?;
    let program = rule::read(&args.rule)?;
    let [seconds, against] = benchmarks::rule::measure(&program, &args.against, size, args.repeats)?;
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
