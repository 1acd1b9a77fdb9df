//! Differentially private aggregation: clipped updates are summed on an integer grid and released with noise.

use super::AddOutcome;
use crate::{
    closing::apply_noisy_metrics,
    private::{AggregationError, PrivacyState, PrivateAggregator, QuantisedSum, RoundSecret},
    run::{SharedRun, ValidatedUpdate},
    store::RunRecord,
};
use algorithms::Vectors;
use proto::{event::RoundMetrics, spec::RunSpec};
use std::sync::Arc;

/// The error for a damaged record of a private run.
pub(super) const NO_STATE: &str = "the record of a private run lacks its privacy state";

/// The sum of a round's clipped updates, and the mechanism that releases it.
#[derive(Debug)]
pub(crate) struct PrivateSum {
    mechanism: Arc<PrivateAggregator>,
    /// `None` until the first update arrives.
    sum: Option<QuantisedSum>,
    /// The seed of the round's noise. `None` if the workers add noise shares instead.
    secret: Option<RoundSecret>,
}

impl PrivateSum {
    pub(super) fn new(mechanism: &Arc<PrivateAggregator>, sum: Option<QuantisedSum>) -> Self {
        Self { mechanism: Arc::clone(mechanism), sum, secret: None }
    }

    /// Adds an update, or rejects it if it is off the grid or exceeds the clipping norm.
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        state: Option<&PrivacyState>,
        run: &SharedRun,
    ) -> Result<AddOutcome, String> {
        let sum = self.take_sum(state.ok_or(NO_STATE)?).map_err(|error| error.to_string())?;
        let sum = self.sum.insert(sum);
        let values = update.payload.into_values();
        let values = values.map_err(|error| format!("cannot aggregate an update: {error}"))?;
        let added = sum.add(&values);
        if added.is_ok() {
            self.mechanism.count(sum, update.stats.train_loss);
        }
        run.buffers.give(values);
        Ok(added.map_or_else(AddOutcome::Rejected, |()| AddOutcome::Added))
    }

    /// Sets the secret that the round was opened with.
    ///
    /// # Panics
    /// Panics if there is no secret although the coordinator must add the noise.
    pub(super) fn prepare(&mut self, secret: Option<&RoundSecret>) {
        assert!(
            self.mechanism.has_shares() || secret.is_some(),
            "a round with noise was opened with its secret"
        );
        self.secret = secret.cloned();
    }

    /// Returns the noisy means, writes the noisy metrics and advances the run's privacy state. The noise depends only
    /// on the sum and on the stored secret, so a retry produces the same bits.
    pub(super) fn finish(
        &mut self,
        record: &mut RunRecord,
        metrics: &mut RoundMetrics,
    ) -> Result<Vectors, String> {
        let state = record.privacy.as_mut().ok_or(NO_STATE)?;
        self.release(&record.spec, state, metrics).map_err(|error| error.to_string())
    }

    fn release(
        &mut self,
        spec: &RunSpec,
        state: &mut PrivacyState,
        metrics: &mut RoundMetrics,
    ) -> Result<Vectors, AggregationError> {
        let round = metrics.round;
        let sum = self.take_sum(state)?;
        let Some(secret) = self.secret.take() else {
            return self.mechanism.release_shares(&sum, spec.lr(round), spec.rotation(round));
        };
        if let Some(noisy) = self.mechanism.release_metrics(&sum, round, &secret)? {
            apply_noisy_metrics(metrics, noisy);
        }
        self.mechanism.release(state, sum, round, spec.lr(round), &secret)
    }

    /// Takes the sum so far, which is zero if no update has arrived.
    fn take_sum(&mut self, state: &PrivacyState) -> Result<QuantisedSum, AggregationError> {
        self.sum.take().map_or_else(|| self.mechanism.sum(state), Ok)
    }
}
