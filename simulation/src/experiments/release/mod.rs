//! Differentially private counts, quantiles and metrics of a data set, for `starling privacy release`.
//!
//! The noise comes from `opendp`, whose sampler has no seed and cannot repeat a sample. The order of steps
//! prevents a crash from revealing two samples of the same statistic. First the noisy result is written
//! durably to a private file. Then its digest is recorded in the ledger. Only then is it shown. Repeating the
//! query returns the stored result.
//!
//! Quantiles are estimated from one noisy histogram with fixed bins, so extra quantiles have no extra cost.
//! Metrics are three sums (records, correct predictions and losses), and each record contributes at most 1 to
//! each. Training rounds use Starling's keyed sampler instead, so that a retry produces the same noise.

pub mod answer;
mod exact;
mod noise;
mod query;

pub use noise::NoisyRelease;
pub use query::{QueryModel, RecordStatistic, ReleaseQuery, ReleaseRequest};

use causes::{CommandError, FailureCode};
use data::detect;
use privacy::{
    Adjacency, BudgetGate, CompositionRule, Positive, PrivacyBudget, PrivacyEvent, PrivacyJournal,
    PrivacyUnit, Sampling,
    accountants::{filter::CostMeasure, report},
};
use serde_json::json;
use site::{
    budget::owner_release::{admit, budget_names, budget_of_files},
    ledger::{LedgerError, PrivacyCharge, PrivacyLedgers},
};
use std::{fs, num::NonZeroU64, path::PathBuf};

/// Adjacency relation used if the data set has no ledger yet.
const ADJACENCY: Adjacency = Adjacency::ZeroOut;

/// Data set, noise and budget of a release.
#[derive(Debug, Clone)]
pub struct ReleaseOptions {
    /// Path of the data set, in any format that `starling simulate` accepts.
    pub data: PathBuf,
    /// Name of the data set in the ledger. Defaults to the name detected from the data.
    pub dataset: Option<String>,
    /// State directory of the worker whose ledger is charged. The worker must be stopped.
    pub state_dir: PathBuf,
    /// Name of the release.
    pub name: String,
    /// Standard deviation of the noise on each count, in records.
    pub deviation: Positive,
    /// Maximum total ε of the ledger, at `delta`.
    pub budget: Option<f64>,
    /// The δ at which ε is reported.
    pub delta: f64,
}

/// A released statistic and its privacy cost.
#[derive(Debug)]
pub struct ReleaseReport {
    /// The noisy values and the query that they answer.
    pub drawn: NoisyRelease,
    /// Total ε of the data set's ledger after the release.
    pub epsilon: f64,
    /// False if an earlier call had already charged this release to the ledger.
    pub paid: bool,
}

/// Computes the statistic, adds noise, stores the result and charges it to the ledger, in that order.
pub fn run(options: &ReleaseOptions, asked: &ReleaseRequest) -> Result<ReleaseReport, CommandError> {
    let failed = |error: &dyn std::fmt::Display| CommandError::new(FailureCode::Failed, error.to_string());
    fs::create_dir_all(&options.state_dir)
        .map_err(|error| failed(&format!("{}: {error}", options.state_dir.display())))?;
    // Lock out the worker, because a running worker would keep charging its outdated in-memory ledger.
    let _lock = site::client_state::lock(&options.state_dir)
        .map_err(|error| failed(&format!("{error}; stop the worker first")))?;
    let (found, source) =
        detect(&options.data).map_err(|error| CommandError::new(FailureCode::Data, error))?;
    let dataset = ledger_name(options, found, &source)?;
    let mut ledgers = PrivacyLedgers::open(&options.state_dir)
        .map_err(|error| CommandError::new(FailureCode::Data, error))?;
    let file = NoisyRelease::file(&options.state_dir, &dataset, &options.name);
    let drawn = if let Some(kept) = noise::load(&file, &asked.question, options.deviation)? {
        kept
    } else {
        if site::people::had_person_column(&options.state_dir, &dataset, &source)
            .map_err(|error| failed(&error))?
        {
            return Err(CommandError::usage(format!(
                "the worker has a `person` column for `{dataset}`, but a release protects one row: run a private \
                 analysis instead"
            )));
        }
        let exact = exact::exact_values(asked, &source)?;
        let payment = payment(options, &dataset, &ledgers, &asked.question, exact.len())?;
        ledgers.admit(&payment).and_then(|()| admit(&options.state_dir, &payment)).map_err(refused)?;
        let values = noise::add_noise(&exact, &asked.question, options.deviation)?;
        let name = options.name.clone();
        let question = asked.question.clone();
        let deviation = options.deviation;
        let drawn = NoisyRelease { dataset: dataset.clone(), name, question, deviation, values };
        drawn.save(&file)?;
        drawn
    };
    let payment = payment(options, &dataset, &ledgers, &drawn.question, drawn.values.len())?;
    if !journal(&ledgers, &dataset).is_some_and(|journal| journal.is_charged(&payment.run, payment.round)) {
        // Runs may have used the budget since a stored result was sampled.
        admit(&options.state_dir, &payment).map_err(refused)?;
    }
    let before = lines(&ledgers, &dataset);
    let digest = blake3::hash(drawn.text()?.as_bytes());
    ledgers.charge(&payment, &digest.to_string()).map_err(refused)?;
    let paid = lines(&ledgers, &dataset) > before;
    let ledger = journal(&ledgers, &drawn.dataset).map(PrivacyJournal::ledger);
    let epsilon = ledger.map_or(0.0, |ledger| report::epsilon(ledger, options.delta, 1).epsilon);
    Ok(ReleaseReport { drawn, epsilon, paid })
}

/// Returns the ledger to charge. A table with a budget cannot be charged under another name.
fn ledger_name(
    options: &ReleaseOptions,
    detected: String,
    source: &data::DataSource,
) -> Result<String, CommandError> {
    let budgets = budget_names(&options.state_dir).map_err(refused)?;
    match (options.dataset.clone(), budget_of_files(&options.state_dir, source).map_err(refused)?) {
        (Some(given), Some(own)) if given != own => Err(CommandError::usage(format!(
            "the site's budget `{own}` covers these data, so they cannot be charged to `{given}`: leave out --dataset"
        ))),
        (Some(name), _) | (None, Some(name)) => Ok(name),
        (None, None) if budgets.is_empty() || budgets.contains(&detected) => Ok(detected),
        (None, None) => Err(CommandError::usage(format!(
            "the site has budgets for {}, and these files are not its own: name their ledger with --dataset",
            budgets.join(", ")
        ))),
    }
}

fn refused(error: LedgerError) -> CommandError {
    CommandError::new(FailureCode::Failed, error)
}

fn lines(ledgers: &PrivacyLedgers, dataset: &str) -> usize {
    journal(ledgers, dataset).map_or(0, |journal| journal.entries().len())
}

fn journal<'a>(ledgers: &'a PrivacyLedgers, dataset: &str) -> Option<&'a PrivacyJournal> {
    ledgers.journals().find(|journal| journal.dataset() == dataset)
}

fn payment(
    options: &ReleaseOptions,
    dataset: &str,
    ledgers: &PrivacyLedgers,
    question: &ReleaseQuery,
    length: usize,
) -> Result<PrivacyCharge, CommandError> {
    let ledger = journal(ledgers, dataset).map(PrivacyJournal::ledger);
    if let Some(ledger) = ledger.filter(|ledger| ledger.unit() != PrivacyUnit::Record) {
        return Err(CommandError::usage(format!(
            "the ledger of `{dataset}` counts by {}, but a release counts by record: give it a --dataset \
             of its own",
            json!(ledger.unit()).as_str().unwrap_or_default()
        )));
    }
    if let Some(journal) = journal(ledgers, dataset)
        && ledgers.status(journal).map_err(refused)?.person.is_some()
    {
        return Err(CommandError::usage(format!(
            "the ledger of `{dataset}` counts per person, but a release protects one row: run a private analysis instead"
        )));
    }
    let gate = |epsilon: f64| -> Result<BudgetGate, CommandError> {
        let budget = PrivacyBudget::new(epsilon, options.delta).map_err(CommandError::usage)?;
        Ok(BudgetGate {
            budget,
            rule: CompositionRule::Filter {
                measure: CostMeasure::from_budget(budget).map_err(CommandError::usage)?,
            },
        })
    };
    let dimensions = NonZeroU64::new(length as u64).unwrap_or(NonZeroU64::MIN);
    Ok(PrivacyCharge {
        dataset: dataset.to_owned(),
        run: format!("release-{}", options.name),
        round: 1,
        unit: PrivacyUnit::Record,
        adjacency: ledger.map_or(ADJACENCY, privacy::PrivacyLedger::adjacency),
        event: PrivacyEvent {
            mechanism: question.mechanism(options.deviation, dimensions)?,
            sampling: Sampling::Everyone,
            count: NonZeroU64::MIN,
        },
        gates: options.budget.map(gate).transpose()?.into_iter().collect(),
    })
}
