//! `starling privacy epsilon`: computes the privacy cost of a planned run.

use super::{
    given::{Run, joined},
    setting::{Accountants, accountants, answers_json, answers_text, ask, show, warn_of_delta},
};
use crate::{
    exit::{Code, Failure},
    output,
};
use serde_json::json;
use std::num::NonZeroU32;

/// Computes ε for a given δ, noise multiplier and number of rounds.
///
/// JSON fields: unit, adjacency, sampling, noise_multiplier, rounds, delta, group, epsilon (null if
/// infinite), accountant. --accountant all adds accountants, with epsilon or refused for each.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    run: Run,
    /// Group size for group privacy
    #[arg(long, value_name = "K", default_value = "1")]
    group: NonZeroU32,
    /// Privacy accountant: best, all, pure, gaussian, rdp, contour or pld
    #[arg(long, default_value = "best", value_parser = accountants)]
    accountant: Accountants,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling privacy epsilon`.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    let run = &args.run;
    let group = args.group;
    warn_of_delta(run.delta, run.setting.population());
    let (all, (accountant, answer)) = ask(args.accountant, &run.ledger()?, run.delta, group.get());
    let epsilon = answer.map_err(|why| {
        Failure::new(Code::Failed, format!("`{}` makes no statement here: {why}", accountant.name()))
    })?;
    if args.json {
        let found = json!({
            "noise_multiplier": run.noise_multiplier, "rounds": run.rounds, "delta": run.delta,
            "group": group, "epsilon": epsilon, "accountant": accountant,
        });
        let mut object = joined(run.setting.json(), found);
        if args.accountant == Accountants::All {
            object["accountants"] = answers_json(&all);
        }
        return output::line(object);
    }
    if !all.is_empty() {
        output::line(format!("{}\n", answers_text(&all)))?;
    }
    let epsilon = show(epsilon);
    let accountant = accountant.name();
    output::line(format!("epsilon {epsilon} at delta {:e} by `{accountant}`: {}", run.delta, run.text()))
}
