//! Commits a round: computes the means, calls [`close_round`], updates client state, evaluates and builds the
//! metrics record.

use super::{
    SimulatedRoundMetrics, SimulationError, client_index, private::RoundRelease, server::SimulatedCoordinator,
};
use algorithms::{
    MODEL, RoundMetadata, Vectors,
    evaluation::{ModelSelection, is_due},
};
use coordinator::{
    closing::{ClosingRound, RoundStats, apply_noisy_metrics, close_round, digests, round_metrics},
    machine::{Action, Millis},
    private::RoundSecret,
};
use proto::spec::EvaluationSpec;
use std::{convert::Infallible, sync::Arc};

impl SimulatedCoordinator<'_> {
    /// Handles the state machine's [`Action::Commit`] and returns the round's metrics record.
    pub(super) fn commit(
        &mut self,
        action: Action,
        now: Millis,
        secret: Option<&RoundSecret>,
    ) -> Result<Option<SimulatedRoundMetrics>, SimulationError> {
        let Action::Commit { round, counted, population, population_before, rejected, opened_at } = action
        else {
            return Ok(None);
        };
        let metadata = RoundMetadata { included: counted.len(), population, population_before };
        let released = match (&mut self.private, &mut self.record.privacy) {
            (Some(private), Some(state)) => private.release(&self.spec, state, round, secret)?,
            _ => RoundRelease::Open,
        };
        let (mut mean, metadata, epsilon, noisy_metrics) = match released {
            RoundRelease::Noised { means, facts: metadata, epsilon, told: noisy_metrics } => {
                (means, metadata, Some(epsilon), noisy_metrics)
            }
            RoundRelease::Paid(epsilon) => {
                (self.aggregation.means(&self.vectors)?, metadata, Some(epsilon), None)
            }
            RoundRelease::Open => (self.aggregation.means(&self.vectors)?, metadata, None, None),
        };
        if let Some(program) = self.spec.algorithm.program() {
            let moved = program.run_external_step(self.beside, &self.vectors, &mut mean, &metadata, &|| true);
            moved.map_err(|error| SimulationError::Failed(error.to_string()))?;
        }
        let closing =
            ClosingRound { algorithm: self.algorithm, round, facts: metadata, population, counted: &counted };
        let name = |server: &Vectors| Ok::<_, Infallible>(digests(server));
        let Ok(()) = close_round(&mut self.record, &mut self.vectors, &mean, &closing, name);
        if self.spec.has_client_state(self.algorithm) {
            self.states().commit(counted.iter().filter_map(|counted| client_index(&counted.worker)));
        }
        let (bytes_down, bytes_up) = std::mem::take(&mut self.bytes);
        let seconds = now.saturating_sub(opened_at) as f64 / 1_000.0;
        let effort = RoundStats { seconds, rejected, bytes_down, bytes_up };
        let mut metrics = round_metrics(round, self.record.vectors[MODEL], &counted, effort);
        metrics.epsilon = epsilon;
        if let Some(noisy_metrics) = noisy_metrics {
            apply_noisy_metrics(&mut metrics, noisy_metrics);
        }
        Ok(Some(SimulatedRoundMetrics::new(metrics)))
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
        self.spec.asynchronous.is_none() && !reads_store && !is_shared
    }

    /// Applies the state machine's best-round selection. `round` is the latest round, which produced the
    /// current model.
    pub(super) fn select(&mut self, round: u64, selection: &ModelSelection) {
        if selection.best().is_some_and(|best| best.round == round) {
            self.best = Some(Arc::clone(&self.vectors[MODEL]));
        }
        self.record.update_selection(Some(selection));
    }
}
