//! `starling privacy verify`: independently recomputes the ε of an exported ledger.

use super::accounting_args::{
    AccountantChoice, AccountantResult, answers_json, answers_text, compute_epsilon, delta, format_epsilon,
    serialised_name,
};
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use privacy::{JournalEntry, PrivacyJournal, PrivacyLedger};
use serde_json::json;
use std::{num::NonZeroU32, path::PathBuf};

/// Recomputes the ε of an exported ledger with every accountant that is sound for it.
///
/// Releases before an operator's reset do not count. The ε of all releases, ignoring resets, is also
/// reported.
///
/// JSON fields: file, dataset, unit, adjacency, releases, resets, delta, group, epsilon (null if infinite),
/// accountant, accountants (epsilon or refused for each), epsilon_without_resets, torn (whether the last line
/// is incomplete).
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Ledger file from `starling privacy ledger export`
    #[arg(value_name = "LEDGER.jsonl")]
    file: PathBuf,
    /// δ; should be below 1/n for n privacy units
    #[arg(long, default_value = "1e-5", value_parser = delta)]
    delta: f64,
    /// Group size for group privacy
    #[arg(long, value_name = "K", default_value = "1")]
    group: NonZeroU32,
    /// Claimed ε; the command fails if the ledger's ε is larger
    #[arg(long, value_name = "EPSILON")]
    claimed: Option<f64>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling privacy verify`.
pub(crate) fn main(args: &VerifyArgs) -> Result<(), CommandError> {
    let text = output::read_text(&args.file)?;
    let journal = PrivacyJournal::parse(&text)
        .map_err(|error| CommandError::new(FailureCode::Data, format!("{}: {error}", args.file.display())))?;
    let wrong = args.claimed.filter(|claimed| !(claimed.is_finite() && *claimed >= 0.0));
    if let Some(claimed) = wrong {
        return Err(CommandError::usage(format!(
            "`--claimed` is {claimed}, expected a finite number from 0"
        )));
    }
    let torn = !text.ends_with('\n');
    let (all, (accountant, answer)) =
        compute_epsilon(AccountantChoice::All, journal.ledger(), args.delta, args.group.get());
    let epsilon = answer.unwrap_or(f64::INFINITY);
    let ever = if journal.resets() == 0 {
        epsilon
    } else {
        compute_epsilon(
            AccountantChoice::Best,
            &ledger_without_resets(&journal)?,
            args.delta,
            args.group.get(),
        )
        .1
        .1
        .unwrap_or(f64::INFINITY)
    };
    if args.json {
        let ledger = journal.ledger();
        output::line(json!({
            "file": args.file, "dataset": journal.dataset(), "unit": ledger.unit(),
            "adjacency": ledger.adjacency(), "releases": releases(ledger), "resets": journal.resets(),
            "delta": args.delta, "group": args.group, "epsilon": epsilon, "accountant": accountant,
            "accountants": answers_json(&all), "epsilon_without_resets": ever, "torn": torn,
        }))?;
    } else {
        print(args, &journal, &all, accountant.name(), epsilon, ever)?;
        if torn {
            output::note("the last line is incomplete and was left out: its release did not happen");
        }
    }
    match args.claimed {
        Some(claimed) if epsilon > claimed => Err(CommandError::new(
            FailureCode::Failed,
            format!("the ledger costs epsilon {}, above the claimed {claimed}", format_epsilon(epsilon)),
        )),
        _ => Ok(()),
    }
}

/// Counts a ledger's releases. The sum saturates, because an untrusted ledger may contain any count.
pub(super) fn releases(ledger: &PrivacyLedger) -> u64 {
    ledger.events().iter().fold(0, |sum, event| sum.saturating_add(event.count.get()))
}

/// Returns a ledger of all releases, ignoring resets.
fn ledger_without_resets(journal: &PrivacyJournal) -> Result<PrivacyLedger, CommandError> {
    let mut ledger = PrivacyLedger::new(journal.ledger().unit(), journal.ledger().adjacency());
    for entry in journal.entries() {
        if let JournalEntry::Released { event, .. } = entry {
            ledger.record(event.clone()).map_err(|error| CommandError::new(FailureCode::Data, error))?;
        }
    }
    Ok(ledger)
}

fn print(
    args: &VerifyArgs,
    journal: &PrivacyJournal,
    all: &[AccountantResult],
    accountant: &str,
    epsilon: f64,
    ever: f64,
) -> Result<(), CommandError> {
    let ledger = journal.ledger();
    output::line(format!("{}\n", answers_text(all)))?;
    output::line(format!(
        "data set `{}`: epsilon {} at delta {:e} by `{accountant}` for {} releases, unit {}, adjacency {}",
        journal.dataset(),
        format_epsilon(epsilon),
        args.delta,
        releases(ledger),
        serialised_name(ledger.unit()),
        serialised_name(ledger.adjacency()),
    ))?;
    if journal.resets() > 0 {
        output::line(format!(
            "resets by an operator: {}; without resets, epsilon {}",
            journal.resets(),
            format_epsilon(ever)
        ))?;
    }
    Ok(())
}
