//! Differentially private aggregation: clipped updates are summed on an integer grid and released with noise.

use super::AddOutcome;
use crate::{
    aggregation::{closing::apply_noisy_metrics, shared_run::SharedRun, upload::ValidatedUpdate},
    machine::secret::RoundSecret,
    private::{AggregationError, PrivacyState, PrivateAggregator, QuantisedSum},
    store::RunRecord,
};
use algorithms::Vectors;
use proto::event::RoundMetrics;
use spec::RunSpec;

/// The error for a damaged record of a private run.
pub(super) const NO_STATE: &str = "the record of a private run lacks its privacy state";

/// Returns the mechanism that sums and releases a run's updates.
fn mechanism(run: &SharedRun) -> Result<&PrivateAggregator, &'static str> {
    run.privacy.mechanism().ok_or(NO_STATE)
}

/// The sum of a round's clipped updates.
#[derive(Debug, Default)]
pub(crate) struct PrivateSum {
    /// `None` until the first update arrives.
    sum: Option<QuantisedSum>,
    /// The seed of the round's noise. `None` if the workers add noise shares instead.
    secret: Option<RoundSecret>,
}

impl PrivateSum {
    pub(super) fn from_sum(sum: QuantisedSum) -> Self {
        Self { sum: Some(sum), secret: None }
    }

    /// Adds an update, or rejects it if it is off the grid or exceeds the clipping norm.
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        state: Option<&PrivacyState>,
        run: &SharedRun,
    ) -> Result<AddOutcome, String> {
        let mechanism = mechanism(run)?;
        let sum = self.take_sum(mechanism, state.ok_or(NO_STATE)?).map_err(|error| error.to_string())?;
        let sum = self.sum.insert(sum);
        let values = update.payload.into_values();
        let values = values.map_err(|error| format!("cannot aggregate an update: {error}"))?;
        let added = sum.add(&values);
        if added.is_ok() {
            mechanism.count(sum, update.stats.train_loss);
        }
        run.buffers.give(values);
        Ok(added.map_or_else(AddOutcome::Rejected, |()| AddOutcome::Added))
    }

    /// Sets the secret that the round was opened with.
    pub(super) fn prepare(&mut self, secret: Option<&RoundSecret>) {
        self.secret = secret.cloned();
    }

    /// Returns the noisy means, writes the noisy metrics and advances the run's privacy state. The noise depends only
    /// on the sum and on the stored secret, so a retry produces the same bits.
    pub(super) fn finish(
        &mut self,
        record: &mut RunRecord,
        metrics: &mut RoundMetrics,
        run: &SharedRun,
    ) -> Result<Vectors, String> {
        let state = record.privacy.as_mut().ok_or(NO_STATE)?;
        self.release(mechanism(run)?, &record.spec, state, metrics).map_err(|error| error.to_string())
    }

    fn release(
        &mut self,
        mechanism: &PrivateAggregator,
        spec: &RunSpec,
        state: &mut PrivacyState,
        metrics: &mut RoundMetrics,
    ) -> Result<Vectors, AggregationError> {
        let round = metrics.round;
        let sum = self.take_sum(mechanism, state)?;
        let Some(secret) = self.secret.take() else {
            // This fails if the coordinator must add the noise, so no sum is released without it.
            return mechanism.release_shares(&sum, spec.lr(round), spec.rotation(round));
        };
        if let Some(noisy) = mechanism.release_metrics(&sum, round, &secret)? {
            apply_noisy_metrics(metrics, noisy);
        }
        mechanism.release(state, sum, round, spec.lr(round), &secret)
    }

    /// Takes the sum so far, which is zero if no update has arrived.
    fn take_sum(
        &mut self,
        mechanism: &PrivateAggregator,
        state: &PrivacyState,
    ) -> Result<QuantisedSum, AggregationError> {
        self.sum.take().map_or_else(|| mechanism.sum(state), Ok)
    }
}
