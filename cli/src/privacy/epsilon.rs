//! `starling privacy epsilon`: computes the privacy cost of a planned run.

use super::{
    accounting_args::{
        AccountantChoice, accountants, answers_json, answers_text, compute_epsilon, format_epsilon,
        warn_if_delta_too_large,
    },
    shared_args::{PlannedRunArgs, merge_objects},
};
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use serde_json::json;
use std::num::NonZeroU32;

/// Computes ε for a given δ, noise multiplier and number of rounds.
///
/// JSON fields: unit, adjacency, sampling, noise_multiplier, rounds, delta, group, epsilon (null if
/// infinite), accountant. --accountant all adds accountants, with epsilon or refused for each.
#[derive(Debug, clap::Args)]
pub(crate) struct EpsilonArgs {
    #[command(flatten)]
    run: PlannedRunArgs,
    /// Group size for group privacy
    #[arg(long, value_name = "K", default_value = "1")]
    group: NonZeroU32,
    /// Privacy accountant: best, all, pure, gaussian, rdp, contour or pld
    #[arg(long, default_value = "best", value_parser = accountants)]
    accountant: AccountantChoice,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling privacy epsilon`.
pub(crate) fn main(args: &EpsilonArgs) -> Result<(), CommandError> {
    let run = &args.run;
    let group = args.group;
    warn_if_delta_too_large(run.delta, run.setting.population());
    let (all, (accountant, answer)) =
        compute_epsilon(args.accountant, &run.ledger()?, run.delta, group.get());
    let epsilon = answer.map_err(|why| {
        CommandError::new(FailureCode::Failed, format!("`{}` gives no bound here: {why}", accountant.name()))
    })?;
    if args.json {
        let found = json!({
            "noise_multiplier": run.noise_multiplier, "rounds": run.rounds, "delta": run.delta,
            "group": group, "epsilon": epsilon, "accountant": accountant,
        });
        let mut object = merge_objects(run.setting.json(), found);
        if args.accountant == AccountantChoice::All {
            object["accountants"] = answers_json(&all);
        }
        return output::line(object);
    }
    if !all.is_empty() {
        output::line(format!("{}\n", answers_text(&all)))?;
    }
    let epsilon = format_epsilon(epsilon);
    let accountant = accountant.name();
    output::line(format!("epsilon {epsilon} at delta {:e} by `{accountant}`: {}", run.delta, run.text()))
}
