//! `starling privacy rounds`: calibrates the number of rounds to a budget.

use super::{
    accounting_args::parse_bounded,
    shared_args::{BudgetArgs, calibration_failure},
};
use causes::CommandError;
use privacy::{NoiseMultiplier, accountants::calibrate};
use std::num::NonZeroU64;

/// Finds the largest number of rounds that a privacy budget allows.
///
/// JSON fields: unit, adjacency, sampling, noise_multiplier, delta, rounds, epsilon (the actual cost, at most
/// the budget), accountant.
#[derive(Debug, clap::Args)]
pub(crate) struct RoundsArgs {
    /// Standard deviation of the noise (scale for Laplace) divided by the clipping norm
    #[arg(long, value_name = "Z", value_parser = parse_bounded::<NoiseMultiplier>)]
    noise_multiplier: NoiseMultiplier,
    #[command(flatten)]
    limit: BudgetArgs,
}

/// Runs `starling privacy rounds`.
pub(crate) fn main(args: &RoundsArgs) -> Result<(), CommandError> {
    let RoundsArgs { noise_multiplier: noise, limit } = args;
    let event = limit.setting.event(*noise, NonZeroU64::MIN);
    let rounds = calibrate::rounds(&limit.setting.empty(), &event, limit.budget()?, limit.accountant.one());
    let rounds = rounds
        .map_err(|error| calibration_failure(error, "; use more noise or fewer participants a round"))?;
    limit.print_result(
        *noise,
        rounds,
        "round",
        &format!("{rounds} rounds with noise multiplier {} fit", noise.get()),
    )
}
