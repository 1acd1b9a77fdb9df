//! Commits a round: computes the means, calls [`close_round`], updates client state, evaluates and builds the
//! metrics record.

use super::{
    SimulatedRoundMetrics, SimulationError, best::model_vectors, client_index, server::SimulatedCoordinator,
};
use algorithms::{
    MODEL, RoundMetadata, Vectors,
    evaluation::{ModelSelection, is_due},
};
use coordinator::{
    asynchrony,
    closing::{ClosingRound, RoundStats, check_custom_step, close_round, close_void, digests, round_metrics},
    machine::{Action, Millis, RoundMachine},
};
use spec::EvaluationSpec;

impl SimulatedCoordinator<'_> {
    /// Handles the state machine's [`Action::Commit`] and returns the round's metrics record.
    pub(super) fn commit(
        &mut self,
        action: Action,
        now: Millis,
        machine: &RoundMachine,
    ) -> Result<Option<SimulatedRoundMetrics>, SimulationError> {
        let Action::Commit { round, counted, population, population_before, rejected, opened_at } = action
        else {
            return Ok(None);
        };
        let (bytes_down, bytes_up) = std::mem::take(&mut self.bytes);
        let seconds = now.saturating_sub(opened_at) as f64 / 1_000.0;
        let effort = RoundStats { seconds, rejected, bytes_down, bytes_up };
        let mut metrics = round_metrics(round, self.record.vectors[MODEL], &counted, effort);
        metrics.asynchronous =
            machine.async_state().map(|state| asynchrony(&state.buffer, state.tasks.len(), seconds));
        metrics.epsilon = self.ledger.as_mut().map(|ledger| ledger.charge_round(round)).transpose()?;
        if let Some(means) =
            self.aggregator.finish(machine, &counted, &mut self.record, &self.vectors, &mut metrics)?
        {
            let metadata = RoundMetadata { included: counted.len(), population, population_before };
            let facts = self.aggregator.round_metadata(metadata);
            self.apply(
                means,
                &ClosingRound { algorithm: self.algorithm, round, facts, population, counted: &counted },
            )?;
        } else {
            close_void(&mut self.record, round, population);
        }
        if self.spec.has_client_state(self.algorithm) {
            self.states().commit(counted.iter().filter_map(|counted| client_index(&counted.worker)));
        }
        metrics.model_digest = self.record.vectors[MODEL];
        Ok(Some(SimulatedRoundMetrics::new(metrics)))
    }

    /// Runs the server step on a round's means, and advances the record.
    fn apply(&mut self, mut means: Vectors, closing: &ClosingRound<'_>) -> Result<(), SimulationError> {
        if let Some(program) = self.spec.algorithm.program() {
            let moved =
                program.run_external_step(self.beside, &self.vectors, &mut means, &closing.facts, &|| true);
            moved.map_err(|error| SimulationError::Failed(error.to_string()))?;
        }
        let is_custom = self.spec.algorithm.is_custom();
        let name =
            |server: &Vectors| check_custom_step(is_custom, closing.round, server).map(|()| digests(server));
        close_round(&mut self.record, &mut self.vectors, &means, closing, name)
            .map_err(|error| SimulationError::Failed(error.to_string()))
    }

    /// Adds central evaluation results to the record, if evaluation is due.
    pub(super) fn evaluate(&self, line: &mut SimulatedRoundMetrics) -> Result<(), SimulationError> {
        let EvaluationSpec { central, every, .. } = self.spec.evaluation;
        if central && is_due(every, line.metrics.round, self.spec.rounds) {
            self.evaluator.evaluate_central(&self.vectors, line)?;
        }
        Ok(())
    }

    /// Returns true if the next round may train while this one is evaluated and stored. Clients must not read
    /// from the store, or share a provider, model process or GPU with the evaluation.
    pub(super) fn can_train_ahead(&self) -> bool {
        let reads_store = self.spec.has_client_state(self.algorithm) || !self.algorithm.recalled().is_empty();
        let is_shared = self.evaluator.trained_by.is_some()
            || self.model.provider().is_some()
            || self.model.device().is_some();
        !self.is_asynchronous() && !reads_store && !is_shared
    }

    /// Applies the state machine's best-round selection. `round` is the latest round, which produced the
    /// current model.
    pub(super) fn select(&mut self, round: u64, selection: &ModelSelection) {
        if selection.best().is_some_and(|best| best.round == round) {
            self.best = model_vectors(&self.vectors);
        }
        self.record.update_selection(Some(selection));
    }
}
