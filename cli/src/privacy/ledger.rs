//! `starling privacy ledger`: reads the record of releases from each data set, on a coordinator or on a
//! worker that adds its own noise. A ledger stores releases rather than ε, so anyone can recompute ε from it.

use super::{accounting_args::serialised_name, shared_args::merge_objects, verify::releases};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    runtime::lifecycle,
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use privacy::{
    Accountant, PrivacyJournal,
    accountants::report,
    budget::{BudgetStatus, round_up},
};
use proto::v1;
use serde_json::{Value, json};
use site::{budget::LedgerStatus, ledger::PrivacyLedgers};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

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
    /// For a data set with a budget, a second table shows what the budget's rule has charged, and the largest
    /// `run_epsilon` that one further analysis could have.
    ///
    /// JSON fields (one object per data set): dataset, unit, adjacency, releases, resets, delta, epsilon,
    /// accountant, accountants, person (the column, if all charges are per person), budget (null, or epsilon,
    /// delta, rule, charged, remaining).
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
    /// With --state-dir, it also accepts the loss of a site's ledger.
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
    Reconcile(super::reconcile::ReconcileArgs),
}

/// Selects between a worker's ledgers and the coordinator's.
#[derive(Debug, clap::Args)]
struct LedgerSource {
    /// Uses the ledgers in this worker state folder instead of the coordinator's
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

impl LedgerSource {
    /// Returns the ledger of `dataset`, or all ledgers if it is `None`, and the status of each data set.
    async fn journals(
        &self,
        dataset: Option<&str>,
        remote: &RemoteArgs,
    ) -> Result<(Vec<PrivacyJournal>, BTreeMap<String, LedgerStatus>), CommandError> {
        let Some(dir) = &self.state_dir else {
            let mut connection = OperatorConnection::connect(&remote.target).await?;
            super::reconcile::warn_if_pending(&mut connection).await;
            let list = connection.ledgers(dataset.unwrap_or_default()).await?;
            let mut statuses = BTreeMap::<String, LedgerStatus>::new();
            for (dataset, json) in list.budgets {
                statuses.entry(dataset).or_default().budget = serde_json::from_str(&json)
                    .map_err(|error| CommandError::new(FailureCode::Data, error))?;
            }
            return Ok((list.ledgers.iter().map(read).collect::<Result<_, _>>()?, statuses));
        };
        if !dir.is_dir() {
            let text = format!("{}: no such directory; expected `state_dir` of a worker", dir.display());
            return Err(CommandError::new(FailureCode::NotFound, text));
        }
        let ledgers =
            PrivacyLedgers::open(dir).map_err(|error| CommandError::new(FailureCode::Data, error))?;
        let wanted = |journal: &&PrivacyJournal| dataset.is_none_or(|dataset| journal.dataset() == dataset);
        let found: Vec<PrivacyJournal> = ledgers.journals().filter(wanted).cloned().collect();
        if let Some(dataset) = dataset.filter(|_| found.is_empty()) {
            return Err(missing_ledger(dir, &ledgers, dataset));
        }
        // The ledgers must stay readable when the stored budgets are damaged.
        let status = |journal: &PrivacyJournal| {
            let status = ledgers
                .status(journal)
                .inspect_err(|error| output::note(format!("warning: {error}")))
                .ok()?;
            Some((journal.dataset().to_owned(), status))
        };
        let statuses = found.iter().filter_map(status).collect();
        Ok((found, statuses))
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
        if !dir.is_dir() {
            return Err(CommandError::new(
                FailureCode::NotFound,
                format!("{} does not exist; {START_FIRST}", dir.display()),
            ));
        }
        // A running worker would keep counting from its in-memory ledger.
        let _lock = site::client_state::lock(dir)
            .map_err(|error| failed(&format!("{error}; stop the worker first")))?;
        let mut ledgers = PrivacyLedgers::open(dir).map_err(|error| failed(&error))?;
        let journal = ledgers.reset(dataset, reason.trim()).map_err(|error| failed(&error))?.cloned();
        journal.ok_or_else(|| {
            let mut error = missing_ledger(dir, &ledgers, dataset);
            error.message.extend(["; ", START_FIRST]);
            error
        })
    }
}

const START_FIRST: &str =
    "to accept a lost ledger, start the worker once with this state directory, and stop it";

fn missing_ledger(dir: &Path, ledgers: &PrivacyLedgers, dataset: &str) -> CommandError {
    let near = spec::nearest::suggestion(dataset, ledgers.journals().map(PrivacyJournal::dataset));
    CommandError::new(
        FailureCode::NotFound,
        format!("{}: no privacy ledger of `{dataset}`{near}", dir.display()),
    )
}

/// Runs the selected `starling privacy ledger` subcommand.
pub(crate) fn main(args: LedgerArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(answer(args.what))
}

async fn answer(what: LedgerCommand) -> Result<(), CommandError> {
    match what {
        LedgerCommand::Reconcile(args) => super::reconcile::run(args).await,
        LedgerCommand::Show { dataset, delta, place, remote } => {
            show(dataset.as_deref(), delta, &place, &remote).await
        }
        LedgerCommand::Export { dataset, to, force, place, remote } => {
            output::refuse_existing(&to, force)?;
            let (journals, _) = place.journals(Some(&dataset), &remote).await?;
            let text = journals.first().map_or_default(PrivacyJournal::export);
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
    let (journals, statuses) = place.journals(dataset, remote).await?;
    let status = |journal: &PrivacyJournal| statuses.get(journal.dataset()).cloned().unwrap_or_default();
    if remote.json {
        return journals.iter().try_for_each(|journal| {
            let LedgerStatus { person, budget, .. } = status(journal);
            output::line(merge_objects(as_json(journal, delta), json!({"person": person, "budget": budget})))
        });
    }
    if journals.is_empty() {
        output::line(
            "no privacy ledger is stored here; either nothing was released yet, or the ledgers were lost",
        )?;
    } else {
        let heading = ["data set", "unit", "adjacency", "releases", "resets", "ε", "at δ", "accountant"];
        let rows: Vec<_> = journals.iter().map(|journal| row(journal, &status(journal), delta)).collect();
        output::line(table::table(&heading, &rows))?;
    }
    let rows: Vec<_> = statuses
        .iter()
        .filter_map(|(dataset, status)| Some(budget_row(dataset, status.budget.as_ref()?)))
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    let heading = ["data set", "budget", "at δ", "rule", "charged", "run_epsilon that still fits"];
    output::line(format!("\n{}", table::table(&heading, &rows)))
}

fn budget_row(dataset: &str, budget: &BudgetStatus) -> Vec<String> {
    vec![
        dataset.to_owned(),
        budget.epsilon.to_string(),
        format!("{:e}", budget.delta),
        budget.rule.clone(),
        round_up(budget.charged.unwrap_or(f64::INFINITY)).to_string(),
        budget.remaining.to_string(),
    ]
}

fn read(ledger: &v1::Ledger) -> Result<PrivacyJournal, CommandError> {
    let damaged = |error| {
        CommandError::new(FailureCode::Data, format!("privacy ledger of {}: {error}", ledger.dataset))
    };
    PrivacyJournal::parse(&ledger.journal).map_err(damaged)
}

fn row(journal: &PrivacyJournal, status: &LedgerStatus, delta: f64) -> Vec<String> {
    let best = report::epsilon(journal.ledger(), delta, 1);
    vec![
        journal.dataset().to_owned(),
        if status.person.is_some() { "person".to_owned() } else { serialised_name(journal.ledger().unit()) },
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
