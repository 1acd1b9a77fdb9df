//! `starling compute-metrics`: computes figures for the Python package, so that each has only one definition.

use crate::terminal::output;
use causes::CommandError;

/// Reads a model's answer to an `evaluate` request from standard input, and prints its figures as JSON.
pub(crate) fn main() -> Result<(), CommandError> {
    let answer = serde_json::from_reader(std::io::stdin().lock()).map_err(CommandError::usage)?;
    let metrics = training::objective::parse_evaluation(&answer).map_err(CommandError::usage)?;
    output::line(serde_json::json!(metrics.values()))
}
