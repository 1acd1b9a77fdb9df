//! `starling privacy ledger`: reads the record of releases from each data set, on a coordinator or on a
//! worker that adds its own noise. A ledger stores releases rather than ε, so anyone can recompute ε from it.

use super::{accounting_args::serialised_name, verify::releases};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    exit::{CommandError, FailureCode},
    lifecycle, output, table,
};
use clap::Subcommand;
use privacy::{Accountant, PrivacyJournal, accountants::report};
use proto::v1;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use worker::ledger::PrivacyLedgers;

/// Shows, exports or resets the privacy ledgers of a coordinator or worker.
///
/// Each data set has one ledger, which covers all runs.
#[derive(Debug, clap::Args)]
pub(crate) struct LedgerArgs {
    #[command(subcommand)]
    what: LedgerCommand,
}

#[derive(Debug, Subcommand)]
enum LedgerCommand {
    /// Shows the releases from each data set and their total privacy cost.
    ///
    /// JSON fields (one object per data set): dataset, unit, adjacency, releases, resets, delta, epsilon,
    /// accountant, accountants.
    Show {
        /// Data set to show [default: all]
        dataset: Option<String>,
        /// δ at which ε is reported
        #[arg(long, default_value = "1e-5", value_parser = super::accounting_args::delta)]
        delta: f64,
        #[command(flatten)]
        place: LedgerSource,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Exports a ledger as JSON lines, for `starling privacy verify`.
    ///
    /// JSON fields: dataset, entries, file.
    Export {
        /// Name of the data set
        dataset: String,
        /// Output file
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Overwrites the output file if it exists
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        place: LedgerSource,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Resets a ledger's privacy cost to zero, keeping its earlier entries.
    ///
    /// JSON fields: dataset, unit, adjacency, releases, resets, delta, epsilon, accountant, accountants.
    Reset {
        /// Name of the data set
        dataset: String,
        /// Reason for resetting the privacy cost; recorded in the ledger and the audit log
        #[arg(long)]
        reason: String,
        #[command(flatten)]
        place: LedgerSource,
        #[command(flatten)]
        remote: RemoteArgs,
    },
}

/// Selects between a worker's ledgers and the coordinator's.
#[derive(Debug, clap::Args)]
struct LedgerSource {
    /// Uses the ledgers in this worker state folder instead of the coordinator's
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

impl LedgerSource {
    /// Returns the ledger of `dataset`, or all ledgers if it is `None`.
    async fn journals(
        &self,
        dataset: Option<&str>,
        remote: &RemoteArgs,
    ) -> Result<Vec<PrivacyJournal>, CommandError> {
        let Some(dir) = &self.state_dir else {
            let ledgers = OperatorConnection::connect(&remote.target)
                .await?
                .ledgers(dataset.unwrap_or_default())
                .await?;
            return ledgers.iter().map(read).collect();
        };
        if !dir.is_dir() {
            let text = format!("{}: no such directory; expected `state_dir` of a worker", dir.display());
            return Err(CommandError::new(FailureCode::NotFound, text));
        }
        let ledgers =
            PrivacyLedgers::open(dir).map_err(|error| CommandError::new(FailureCode::Data, error))?;
        let wanted = |journal: &&PrivacyJournal| dataset.is_none_or(|dataset| journal.dataset() == dataset);
        let found: Vec<PrivacyJournal> = ledgers.journals().filter(wanted).cloned().collect();
        match dataset.filter(|_| found.is_empty()) {
            Some(dataset) => Err(missing_ledger(dir, dataset)),
            None => Ok(found),
        }
    }

    async fn reset(
        &self,
        dataset: &str,
        reason: &str,
        remote: &RemoteArgs,
    ) -> Result<PrivacyJournal, CommandError> {
        let Some(dir) = &self.state_dir else {
            return read(
                &OperatorConnection::connect(&remote.target).await?.reset_ledger(dataset, reason).await?,
            );
        };
        if reason.trim().is_empty() {
            return Err(CommandError::usage("a reset needs its reason, which is recorded permanently"));
        }
        let failed =
            |error: &dyn std::fmt::Display| CommandError::new(FailureCode::Failed, error.to_string());
        // A running worker would keep counting from its in-memory ledger.
        let _lock = worker::client_state::lock(dir)
            .map_err(|error| failed(&format!("{error}; stop the worker first")))?;
        let mut ledgers = PrivacyLedgers::open(dir).map_err(|error| failed(&error))?;
        let journal = ledgers.reset(dataset, reason.trim()).map_err(|error| failed(&error))?;
        journal.cloned().ok_or_else(|| missing_ledger(dir, dataset))
    }
}

fn missing_ledger(dir: &Path, dataset: &str) -> CommandError {
    CommandError::new(FailureCode::NotFound, format!("{}: no privacy ledger of `{dataset}`", dir.display()))
}

/// Runs the selected `starling privacy ledger` subcommand.
pub(crate) fn main(args: LedgerArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(answer(args.what))
}

async fn answer(what: LedgerCommand) -> Result<(), CommandError> {
    match what {
        LedgerCommand::Show { dataset, delta, place, remote } => {
            show(dataset.as_deref(), delta, &place, &remote).await
        }
        LedgerCommand::Export { dataset, to, force, place, remote } => {
            output::refuse_existing(&to, force)?;
            let journals = place.journals(Some(&dataset), &remote).await?;
            let text = journals.first().map(PrivacyJournal::export).unwrap_or_default();
            output::write_file(&to, force, &[text.as_bytes()])?;
            let entries = text.lines().count();
            if remote.json {
                return output::line(json!({"dataset": dataset, "entries": entries, "file": to}));
            }
            output::line(format!("{}: {entries} entries of `{dataset}`", to.display()))
        }
        LedgerCommand::Reset { dataset, reason, place, remote } => {
            let journal = place.reset(&dataset, &reason, &remote).await?;
            if remote.json {
                return output::line(as_json(&journal, 1e-5));
            }
            output::line(format!(
                "the ledger of `{dataset}` counts from zero again; resets so far: {}; earlier entries are kept",
                journal.resets()
            ))
        }
    }
}

async fn show(
    dataset: Option<&str>,
    delta: f64,
    place: &LedgerSource,
    remote: &RemoteArgs,
) -> Result<(), CommandError> {
    let journals = place.journals(dataset, remote).await?;
    if remote.json {
        return journals.iter().try_for_each(|journal| output::line(as_json(journal, delta)));
    }
    if journals.is_empty() {
        return output::line("nothing was released under a privacy guarantee yet");
    }
    let heading = ["data set", "unit", "adjacency", "releases", "resets", "ε", "at δ", "accountant"];
    let rows: Vec<Vec<String>> = journals.iter().map(|journal| row(journal, delta)).collect();
    output::line(table::table(&heading, &rows))
}

fn read(ledger: &v1::Ledger) -> Result<PrivacyJournal, CommandError> {
    let damaged = |error| {
        CommandError::new(FailureCode::Data, format!("privacy ledger of {}: {error}", ledger.dataset))
    };
    PrivacyJournal::parse(&ledger.journal).map_err(damaged)
}

fn row(journal: &PrivacyJournal, delta: f64) -> Vec<String> {
    let best = report::epsilon(journal.ledger(), delta, 1);
    vec![
        journal.dataset().to_owned(),
        serialised_name(journal.ledger().unit()),
        serialised_name(journal.ledger().adjacency()),
        releases(journal.ledger()).to_string(),
        journal.resets().to_string(),
        format!("{:.6}", best.epsilon),
        format!("{delta:e}"),
        best.accountant.name().to_owned(),
    ]
}

fn as_json(journal: &PrivacyJournal, delta: f64) -> Value {
    let best = report::epsilon(journal.ledger(), delta, 1);
    // An empty ledger costs nothing under every accountant, so list none.
    let asked = if releases(journal.ledger()) == 0 { &[][..] } else { &Accountant::ALL[..] };
    let each = asked.iter().filter_map(|accountant| {
        Some((accountant.name().to_owned(), json!(accountant.epsilon(journal.ledger(), delta, 1).ok()?)))
    });
    json!({
        "dataset": journal.dataset(),
        "unit": serialised_name(journal.ledger().unit()),
        "adjacency": serialised_name(journal.ledger().adjacency()),
        "releases": releases(journal.ledger()),
        "resets": journal.resets(),
        "delta": delta,
        "epsilon": best.epsilon,
        "accountant": best.accountant.name(),
        "accountants": each.collect::<serde_json::Map<_, _>>(),
    })
}
