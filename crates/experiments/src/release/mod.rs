//! `starling privacy release`: counts, quantiles and metrics of a data set, told once, with noise by `opendp`.
//!
//! Its sampler has no seed, so that another draw could not be made to be the same. What keeps a crash from
//! telling two draws of one number is the order: the draw is durable in a file that nobody is shown, then the
//! line in the ledger that names it by its digest, then it is told. Whoever asks again is told the same.
//!
//! Quantiles are read off one noisy histogram with fixed edges, so that any number of them costs what the
//! histogram costs. Metrics are a vector of three sums (records, right ones, losses), to each of which a
//! record gives at most one. Rounds use the project's own sampler instead, which takes its randomness as an
//! argument: a retry then has the same noise.

pub mod answer;
mod draw;
mod measure;
mod question;

pub use draw::Drawn;
pub use question::{About, Question, Read, RecordStatistic};

use crate::{ExperimentError, FailureKind};
use data::detect;
use privacy::{
    Adjacency, Budget, Event, Gate, Journal, Positive, Rule, Sampling, Unit,
    accountants::{filter::Measure, report},
};
use serde_json::json;
use std::{fs, num::NonZeroU64, path::PathBuf};
use worker::ledger::{LedgerFault, Ledgers, Payment};

/// Adjacency of every release beside a ledger that has no other promise yet.
const ADJACENCY: Adjacency = Adjacency::ZeroOut;

/// Data set, noise and budget of a release.
#[derive(Debug, Clone)]
pub struct ReleaseOptions {
    /// The data set: as for `starling simulate`.
    pub data: PathBuf,
    /// Name of the data set in the ledger; that of the data by default.
    pub dataset: Option<String>,
    /// State directory of the worker whose ledger pays; stop the worker first.
    pub state_dir: PathBuf,
    /// Name of the release.
    pub name: String,
    /// Standard deviation of the noise on each count, in records.
    pub deviation: Positive,
    /// ε that the ledger may come to, at --delta.
    pub budget: Option<f64>,
    /// δ of the ε that is shown.
    pub delta: f64,
}

/// A released statistic and its privacy cost.
#[derive(Debug)]
pub struct ReleaseReport {
    /// The noisy values and the query that they answer.
    pub drawn: Drawn,
    /// Total ε of the data set's ledger after the release.
    pub epsilon: f64,
    /// False if an earlier call had already charged this release to the ledger.
    pub paid: bool,
}

/// Computes the statistic, adds noise, stores the result and charges it to the ledger, in that order.
pub fn run(options: &ReleaseOptions, asked: &Read) -> Result<ReleaseReport, ExperimentError> {
    let failed = |error: &dyn std::fmt::Display| ExperimentError::new(FailureKind::Failed, error.to_string());
    fs::create_dir_all(&options.state_dir)
        .map_err(|error| failed(&format!("{}: {error}", options.state_dir.display())))?;
    // A worker that runs would go on to pay from what it knows.
    let _lock = worker::client_state::lock(&options.state_dir)
        .map_err(|error| failed(&format!("{error}; stop the worker first")))?;
    let (found, source) =
        detect(&options.data).map_err(|error| ExperimentError::new(FailureKind::Data, error))?;
    let dataset = options.dataset.clone().unwrap_or(found);
    let mut ledgers =
        Ledgers::open(&options.state_dir).map_err(|error| ExperimentError::new(FailureKind::Data, error))?;
    let file = Drawn::file(&options.state_dir, &dataset, &options.name);
    let drawn = if let Some(kept) = draw::kept(&file, &asked.question, options.deviation)? {
        kept
    } else {
        let exact = measure::of(asked, &source)?;
        ledgers
            .admit(&payment(options, &dataset, &ledgers, &asked.question, exact.len())?)
            .map_err(refused)?;
        let values = draw::noised(&exact, &asked.question, options.deviation)?;
        let name = options.name.clone();
        let question = asked.question.clone();
        let deviation = options.deviation;
        let drawn = Drawn { dataset: dataset.clone(), name, question, deviation, values };
        drawn.keep(&file)?;
        drawn
    };
    let payment = payment(options, &dataset, &ledgers, &drawn.question, drawn.values.len())?;
    let before = lines(&ledgers, &dataset);
    let digest = blake3::hash(drawn.text()?.as_bytes());
    ledgers.pay(&payment, &digest.to_string()).map_err(refused)?;
    let paid = lines(&ledgers, &dataset) > before;
    let ledger = journal(&ledgers, &drawn.dataset).map(Journal::ledger);
    let epsilon = ledger.map_or(0.0, |ledger| report::epsilon(ledger, options.delta, 1).epsilon);
    Ok(ReleaseReport { drawn, epsilon, paid })
}

fn refused(error: LedgerFault) -> ExperimentError {
    ExperimentError::new(FailureKind::Failed, error)
}

fn lines(ledgers: &Ledgers, dataset: &str) -> usize {
    journal(ledgers, dataset).map_or(0, |journal| journal.entries().len())
}

fn journal<'a>(ledgers: &'a Ledgers, dataset: &str) -> Option<&'a Journal> {
    ledgers.journals().find(|journal| journal.dataset() == dataset)
}

fn payment(
    options: &ReleaseOptions,
    dataset: &str,
    ledgers: &Ledgers,
    question: &Question,
    length: usize,
) -> Result<Payment, ExperimentError> {
    let ledger = journal(ledgers, dataset).map(Journal::ledger);
    if let Some(ledger) = ledger.filter(|ledger| ledger.unit() != Unit::Record) {
        return Err(ExperimentError::usage(format!(
            "the ledger of `{dataset}` counts by {}, and a count of records is one of records: give it a --dataset \
             of its own",
            json!(ledger.unit()).as_str().unwrap_or_default()
        )));
    }
    let gate = |epsilon: f64| -> Result<Gate, ExperimentError> {
        let budget = Budget::new(epsilon, options.delta).map_err(ExperimentError::usage)?;
        Ok(Gate {
            budget,
            rule: Rule::Filter { measure: Measure::of(budget).map_err(ExperimentError::usage)? },
        })
    };
    let dimensions = NonZeroU64::new(length as u64).unwrap_or(NonZeroU64::MIN);
    Ok(Payment {
        dataset: dataset.to_owned(),
        run: format!("release-{}", options.name),
        round: 1,
        unit: Unit::Record,
        adjacency: ledger.map_or(ADJACENCY, privacy::Ledger::adjacency),
        event: Event {
            mechanism: question.mechanism(options.deviation, dimensions)?,
            sampling: Sampling::Everyone,
            count: NonZeroU64::MIN,
        },
        gates: options.budget.map(gate).transpose()?.into_iter().collect(),
    })
}
