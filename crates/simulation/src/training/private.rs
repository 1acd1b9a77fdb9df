//! Differential privacy in a simulation, with the coordinator's private aggregator and a ledger file next to
//! the metrics.
//!
//! A simulation shows the utility and privacy cost of a private run. Its noise is as secret as in a real run
//! ([`super::secrets`]), so the resulting model has the same guarantee.

use super::{SimulationError, secrets::Secrets};
use algorithms::{Algorithm, RoundMetadata, Vectors};
use coordinator::{
    machine::UpdateRejection,
    private::{PrivacyState, PrivateAggregator, QuantisedSum, RoundSecret},
    store::RunRecord,
};
use privacy::{PrivacyJournal, metrics::NoisyMetrics};
use proto::{spec::RunSpec, v1::RejectReason};
use std::{fs::File, io::Write, path::Path, path::PathBuf};

/// The ledger's file name.
const LEDGER: &str = "ledger.jsonl";

/// Aggregator, sum and ledger of a private run.
#[derive(Debug)]
pub(super) struct PrivateRun<'a> {
    aggregator: &'a PrivateAggregator,
    sum: Option<QuantisedSum>,
    run: String,
    journal: PrivacyJournal,
    file: File,
    path: PathBuf,
}

/// The privacy outcome of a round.
#[derive(Debug)]
pub(super) enum RoundRelease {
    /// The run is not private, so no noise is added.
    Open,
    /// Clients have already added the noise. Holds the ε spent so far.
    Paid(f64),
    /// The coordinator has added noise to the sum.
    Noised {
        /// Means with noise.
        means: Vectors,
        /// Round metadata that the algorithm may use without leaking information.
        facts: RoundMetadata,
        /// The ε spent so far.
        epsilon: f64,
        /// Noisy round metrics that the privacy budget covers.
        told: Option<NoisyMetrics>,
    },
}

/// Creates the aggregator of a private run. Fails if the planned rounds exceed the budget.
pub(super) fn aggregator(
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    clients: usize,
    length: usize,
) -> Result<Option<PrivateAggregator>, SimulationError> {
    let wrong = |text: String| SimulationError::Setup(text);
    let Some(aggregator) =
        PrivateAggregator::from_spec(spec, algorithm, length).map_err(|error| wrong(error.to_string()))?
    else {
        return Ok(None);
    };
    let population = spec.cohort.population.unwrap_or(0);
    if aggregator.adds_noise() && population != clients as u64 {
        let text = format!("cohort.population is {population}, expected the number of clients, {clients}");
        return Err(wrong(text));
    }
    aggregator
        .admit(&opened(&aggregator, spec), spec.rounds, &[])
        .map_err(|error| wrong(format!("privacy: {error}")))?;
    Ok(Some(aggregator))
}

fn opened(aggregator: &PrivateAggregator, spec: &RunSpec) -> PrivacyJournal {
    PrivacyJournal::open(&spec.data.name, aggregator.spec().unit(), aggregator.spec().adjacency())
}

/// Returns the privacy state before the first round.
pub(super) fn start(
    aggregator: &PrivateAggregator,
    secrets: &Secrets,
) -> Result<PrivacyState, SimulationError> {
    let mut state = aggregator.start()?;
    state.stream = state.stream.map(|_| secrets.stream());
    Ok(state)
}

impl<'a> PrivateRun<'a> {
    /// Rebuilds the ledger for the rounds that `record` has committed.
    pub(super) fn open(
        aggregator: &'a PrivateAggregator,
        folder: &Path,
        record: &RunRecord,
    ) -> Result<Self, SimulationError> {
        let mut journal = opened(aggregator, &record.spec);
        for round in 0..=record.round {
            charge(aggregator, &mut journal, &record.id, round)?;
        }
        let path = folder.join(LEDGER);
        let made = File::create(&path).and_then(|mut file| {
            file.write_all(journal.export().as_bytes())?;
            Ok(file)
        });
        let file = made.map_err(|error| SimulationError::file(&path, error))?;
        Ok(Self { aggregator, sum: None, run: record.id.clone(), journal, file, path })
    }

    /// Adds an update to the private sum. Returns `None` if clients add their own noise, in which case the
    /// caller accumulates the update as usual.
    pub(super) fn add(
        &mut self,
        state: &PrivacyState,
        upload: &Vectors,
        loss: f64,
    ) -> Option<Result<(), UpdateRejection>> {
        if !self.aggregator.adds_noise() {
            return None;
        }
        let sum = match self.sum.take().map_or_else(|| self.aggregator.sum(state), Ok) {
            Ok(sum) => self.sum.insert(sum),
            Err(error) => return Some(Err(UpdateRejection::new(RejectReason::Range, error.to_string()))),
        };
        let values: Vec<f32> = upload.values().flat_map(|vector| vector.iter().copied()).collect();
        let added = sum.add(&values);
        if added.is_ok() {
            self.aggregator.count(sum, Some(loss));
        }
        Some(added)
    }

    pub(super) fn drop_sum(&mut self) {
        self.sum = None;
    }

    /// Charges a round to the ledger and then releases its means.
    pub(super) fn release(
        &mut self,
        spec: &RunSpec,
        state: &mut PrivacyState,
        round: u64,
        secret: Option<&RoundSecret>,
    ) -> Result<RoundRelease, SimulationError> {
        let lr = spec.lr(round);
        let rotation = spec.rotation(round);
        let aggregator = self.aggregator;
        if let Some(line) = charge(aggregator, &mut self.journal, &self.run, round + 1)? {
            let written = self.file.write_all(line.as_bytes()).and_then(|()| self.file.sync_data());
            written.map_err(|error| SimulationError::file(&self.path, error))?;
        }
        let epsilon = aggregator.epsilon(&self.journal);
        if !aggregator.adds_noise() {
            return Ok(RoundRelease::Paid(epsilon));
        }
        let sum = self.sum.take().map_or_else(|| aggregator.sum(state), Ok)?;
        let noisy_metrics =
            secret.map(|secret| aggregator.release_metrics(&sum, round, secret)).transpose()?.flatten();
        let means = match secret {
            Some(secret) => aggregator.release(state, sum, round, lr, secret),
            None => aggregator.release_shares(&sum, lr, rotation),
        }?;
        Ok(RoundRelease::Noised { means, facts: aggregator.round_facts(), epsilon, told: noisy_metrics })
    }
}

fn charge(
    aggregator: &PrivateAggregator,
    journal: &mut PrivacyJournal,
    run: &str,
    round: u64,
) -> Result<Option<String>, SimulationError> {
    let Some(event) = aggregator.cost(round) else { return Ok(None) };
    let paid = journal.release(run, round, event.clone());
    paid.map(Some).map_err(|error| SimulationError::Failed(error.to_string()))
}
