//! Differential privacy in a simulation, with the coordinator's private aggregator and a ledger file next to
//! the metrics.
//!
//! A simulation shows the utility and privacy cost of a private run. Its noise is as secret as in a real run
//! ([`super::secrets`]), so the resulting model has the same guarantee.

use super::{SimulationError, secrets::Secrets};
use coordinator::{
    private::{PrivacyState, PrivateAggregator},
    store::RunRecord,
};
use privacy::PrivacyJournal;
use spec::{RunSpec, plan::RunPlan};
use std::{fs::File, io::Write, path::Path, path::PathBuf};

/// The ledger's file name.
const LEDGER: &str = "ledger.jsonl";

/// The ledger of a private run.
#[derive(Debug)]
pub(super) struct SimulatedLedger<'a> {
    aggregator: &'a PrivateAggregator,
    run: String,
    journal: PrivacyJournal,
    file: File,
    path: PathBuf,
}

/// Creates the aggregator of a private run. Fails if the planned rounds exceed the budget.
pub(super) fn aggregator(
    plan: &RunPlan,
    clients: usize,
    length: usize,
) -> Result<Option<PrivateAggregator>, SimulationError> {
    let Some(aggregator) = PrivateAggregator::from_plan(plan, length)? else { return Ok(None) };
    let spec = plan.spec();
    let population = spec.cohort.population.unwrap_or(0);
    if aggregator.adds_noise() && population != clients as u64 {
        let text = format!("cohort.population is {population}, expected the number of clients, {clients}");
        return Err(SimulationError::Setup(text));
    }
    aggregator
        .admit(&opened(&aggregator, spec), spec.rounds, &[])
        .map_err(|error| SimulationError::key("privacy", error.to_string()))?;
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

impl<'a> SimulatedLedger<'a> {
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
        Ok(Self { aggregator, run: record.id.clone(), journal, file, path })
    }

    /// Charges a round and returns the ε spent so far. A void round is charged too, as in the workers' own ledgers.
    pub(super) fn charge_round(&mut self, round: u64) -> Result<f64, SimulationError> {
        let aggregator = self.aggregator;
        if let Some(line) = charge(aggregator, &mut self.journal, &self.run, round + 1)? {
            let written = self.file.write_all(line.as_bytes()).and_then(|()| self.file.sync_data());
            written.map_err(|error| SimulationError::file(&self.path, error))?;
        }
        Ok(aggregator.epsilon(&self.journal))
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
