//! `starling privacy noise`: calibrates the noise multiplier to a budget.

use super::shared_args::{BudgetArgs, calibration_failure};
use crate::exit::CommandError;
use privacy::accountants::calibrate;
use std::num::NonZeroU64;

/// Finds the smallest noise multiplier that keeps a run within a privacy budget.
///
/// The result has a relative precision of 1e-5.
///
/// JSON fields: unit, adjacency, sampling, rounds, delta, noise_multiplier, epsilon (the actual cost, at most
/// the budget), accountant.
#[derive(Debug, clap::Args)]
pub(crate) struct NoiseArgs {
    /// Number of rounds
    #[arg(long, value_name = "T")]
    rounds: NonZeroU64,
    #[command(flatten)]
    limit: BudgetArgs,
}

/// Runs `starling privacy noise`.
pub(crate) fn main(args: &NoiseArgs) -> Result<(), CommandError> {
    let NoiseArgs { rounds, limit } = args;
    let noise = calibrate::noise(limit.budget()?, limit.accountant.one(), |z| {
        let mut ledger = limit.setting.empty();
        ledger.record(limit.setting.event(z, *rounds))?;
        Ok(ledger)
    });
    let noise = noise.map_err(|error| calibration_failure(error, ""))?;
    limit.print_result(
        noise,
        *rounds,
        &format!("noise multiplier {:.6} keeps {rounds} rounds within", noise.get()),
    )
}
