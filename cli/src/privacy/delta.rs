//! `starling privacy delta`: computes a run's δ for a given ε.

use super::{
    accounting_args::{AccountantChoice, AccountingArgs, accountants, parse_bounded},
    shared_args::merge_objects,
};
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use privacy::{Accountant, NoiseMultiplier, PrivacyBudget, accountants::report};
use serde_json::json;
use std::num::{NonZeroU32, NonZeroU64};

/// Computes δ for a given ε, noise multiplier and number of rounds.
///
/// JSON fields: unit, adjacency, sampling, noise_multiplier, rounds, epsilon, group, delta, accountant.
#[derive(Debug, clap::Args)]
pub(crate) struct DeltaArgs {
    /// Standard deviation of the noise (scale for Laplace) divided by the clipping norm
    #[arg(long, value_name = "Z", value_parser = parse_bounded::<NoiseMultiplier>)]
    noise_multiplier: NoiseMultiplier,
    /// Number of rounds
    #[arg(long, value_name = "T")]
    rounds: NonZeroU64,
    /// ε at which to compute δ
    #[arg(long)]
    epsilon: f64,
    #[command(flatten)]
    setting: AccountingArgs,
    /// Group size for group privacy
    #[arg(long, value_name = "K", default_value = "1")]
    group: NonZeroU32,
    /// Privacy accountant: best, pure, gaussian, rdp, contour or pld
    #[arg(long, default_value = "best", value_parser = accountants)]
    accountant: AccountantChoice,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling privacy delta`.
pub(crate) fn main(args: &DeltaArgs) -> Result<(), CommandError> {
    // Validate ε with the same limits as a budget.
    let epsilon = PrivacyBudget::new(args.epsilon, 0.0).map_err(CommandError::usage)?.epsilon();
    let ledger = args.setting.ledger(args.noise_multiplier, args.rounds)?;
    let group = args.group.get();
    let (delta, accountant): (f64, Accountant) = match args.accountant.one() {
        None => report::delta(&ledger, epsilon, group),
        Some(one) => {
            let refused = |why| {
                CommandError::new(FailureCode::Failed, format!("`{}` gives no bound here: {why}", one.name()))
            };
            (one.delta(&ledger, epsilon, group).map_err(refused)?.min(1.0), one)
        }
    };
    if args.json {
        let found = json!({
            "noise_multiplier": args.noise_multiplier, "rounds": args.rounds, "epsilon": epsilon,
            "group": args.group, "delta": delta, "accountant": accountant,
        });
        return output::line(merge_objects(args.setting.json(), found));
    }
    output::line(format!(
        "delta {delta:.6e} at epsilon {epsilon} by `{}`: {} rounds with noise multiplier {}, {}",
        accountant.name(),
        args.rounds,
        args.noise_multiplier.get(),
        args.setting.text("round")
    ))
}
