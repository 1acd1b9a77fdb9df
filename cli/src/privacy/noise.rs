//! `starling privacy noise`: calibrates the noise multiplier to a budget.

use super::shared_args::{BudgetArgs, calibration_failure};
use causes::CommandError;
use privacy::accountants::calibrate;
use std::num::NonZeroU64;

/// Finds the smallest noise multiplier that keeps a run within a privacy budget.
///
/// The result has a relative precision of 1e-5. In a run file, `privacy.run_epsilon` does this calculation from
/// all of the run's settings.
///
/// JSON fields: unit, adjacency, sampling, rounds (times --steps), delta, noise_multiplier, epsilon (the actual cost, at most
/// the budget), accountant.
#[derive(Debug, clap::Args)]
pub(crate) struct NoiseArgs {
    /// Number of rounds
    #[arg(long, value_name = "T")]
    rounds: NonZeroU64,
    /// Noised steps in each round: `local.steps` of a `dp_sgd` run; each step draws a new sample
    #[arg(long, value_name = "N", default_value = "1")]
    steps: NonZeroU64,
    #[command(flatten)]
    limit: BudgetArgs,
}

/// Runs `starling privacy noise`.
pub(crate) fn main(args: &NoiseArgs) -> Result<(), CommandError> {
    let NoiseArgs { rounds, steps, limit } = args;
    let releases = rounds.saturating_mul(*steps);
    let noise = calibrate::noise(limit.budget()?, limit.accountant.one(), |z| {
        let mut ledger = limit.setting.empty();
        ledger.record(limit.setting.event(z, releases))?;
        Ok(ledger)
    });
    let noise = noise.map_err(|error| calibration_failure(error, ""))?;
    let each =
        if steps.get() == 1 { "one noised step (see --steps)".to_owned() } else { format!("{steps} steps") };
    limit.print_result(
        noise,
        releases,
        if steps.get() == 1 { "round" } else { "step" },
        &format!("noise multiplier {:.6} keeps {rounds} rounds of {each} within", noise.get()),
    )
}
