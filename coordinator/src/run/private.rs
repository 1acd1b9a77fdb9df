//! Rules of private runs: what the log and the server's algorithm may know, what a release costs, and the noise that
//! a commit adds to a sum. A run that promises nothing has the same rules, and they let everything through.

use super::Delivery;
use crate::{
    private::{AggregationError, PrivacyState, PrivateAggregator, Secret, Sum, redact, redact_metrics},
    store::{Payment, RunRecord},
};
use algorithms::{RoundFacts, Vectors};
use privacy::{metrics::NoisyMetrics, rotation::Rotation};
use proto::{
    event::{Metrics, RunEvent},
    spec::RunSpec,
};
use std::sync::Arc;

/// Fault of a record that was damaged.
pub(super) const NO_STATE: &str = "the record of a private run lacks its privacy state";

/// Rules by which a run keeps its promise of privacy, if it made one.
#[derive(Debug, Clone)]
pub(crate) struct PrivacyRules(Option<Arc<PrivateAggregator>>);

impl PrivacyRules {
    /// The rules of a run with this aggregator; `None`: it promises nothing.
    pub(crate) fn new(aggregator: Option<Arc<PrivateAggregator>>) -> Self {
        Self(aggregator)
    }

    /// The aggregator of a run that has made a promise.
    pub(crate) fn aggregator(&self) -> Option<&PrivateAggregator> {
        self.0.as_deref()
    }

    /// The aggregator of a run whose updates go into a sum that gets noise here.
    pub(super) fn summing(&self) -> Option<&Arc<PrivateAggregator>> {
        self.0.as_ref().filter(|aggregator| aggregator.adds_noise())
    }

    /// Whether who is in the cohort is a secret.
    pub(super) fn hides_cohort(&self) -> bool {
        self.0.as_ref().is_some_and(|aggregator| aggregator.hides_cohort())
    }

    /// Takes out of an update's facts what nobody paid for.
    pub(super) fn redact_facts(&self, upload: &mut Delivery) {
        if self.0.is_some() {
            (upload.facts.train_loss, upload.facts.examples) = (None, 1);
        }
    }

    /// The event as the log may have it, if it may.
    pub(super) fn redact_event(&self, event: RunEvent) -> Option<RunEvent> {
        if self.hides_cohort() { redact(event) } else { Some(event) }
    }

    /// Takes out of a round's metrics what would tell who took part.
    pub(super) fn redact_metrics(&self, metrics: &mut Metrics) {
        if self.hides_cohort() {
            redact_metrics(metrics);
        }
    }

    /// The facts of a round that the algorithm may know: none that would tell who took part.
    pub(super) fn round_facts(&self, facts: RoundFacts) -> RoundFacts {
        self.summing().map_or(facts, |aggregator| aggregator.round_facts())
    }

    /// Payment for the commit of a round; one that releases nothing is free.
    pub(super) fn payment(&self, dataset: &str, round: u64, is_free: bool) -> Option<Payment> {
        let payment = payment(self.aggregator()?, dataset, round + 1);
        Some(Payment { event: payment.event.filter(|_| !is_free), ..payment })
    }
}

/// Payment for a release of a run. Rounds count from 1; round 0 stands for all that is paid before the first.
pub(crate) fn payment(aggregator: &PrivateAggregator, dataset: &str, round: u64) -> Payment {
    let spec = aggregator.spec();
    Payment {
        dataset: dataset.to_owned(),
        unit: spec.unit(),
        adjacency: spec.adjacency(),
        round,
        event: aggregator.cost(round).cloned(),
        gate: aggregator.plan().gate,
        delta: spec.delta(),
    }
}

/// Removes the secrets of a run that has ended: nothing will be released any more.
pub(super) fn forget_secrets(record: &mut RunRecord) {
    record.opening = None;
    if let Some(state) = &mut record.privacy {
        state.stream = None;
    }
}

/// A sum and the noise that a commit adds to release it.
#[derive(Debug)]
pub(crate) struct Noise {
    aggregator: Arc<PrivateAggregator>,
    /// `None`: there was no update in the round.
    sum: Option<Sum>,
    /// `None`: the noise comes with the updates, under this public rotation.
    secret: Option<Secret>,
    rotation: Rotation,
    round: u64,
    lr: f32,
}

impl Noise {
    /// The noise of a round that was opened with `secret`.
    ///
    /// # Panics
    /// If there is no secret, and the noise does not come with the updates.
    pub(super) fn new(
        aggregator: &Arc<PrivateAggregator>,
        sum: Option<Sum>,
        secret: Option<Secret>,
        spec: &RunSpec,
        round: u64,
    ) -> Self {
        assert!(aggregator.has_shares() || secret.is_some(), "a round with noise was opened with its secret");
        let aggregator = Arc::clone(aggregator);
        let rotation = spec.rotation(round);
        Self { aggregator, sum, secret, rotation, round, lr: spec.lr(round) }
    }

    /// The means of the folds and the metrics of the round, with noise; moves the run's privacy state. A function
    /// of what was stored with the opening: whoever tries again gets the same bits.
    pub(super) fn means(self, record: &mut RunRecord) -> Result<(Vectors, Option<NoisyMetrics>), String> {
        let state = record.privacy.as_mut().ok_or(NO_STATE)?;
        self.release(state).map_err(|error| error.to_string())
    }

    fn release(self, state: &mut PrivacyState) -> Result<(Vectors, Option<NoisyMetrics>), AggregationError> {
        let sum = self.sum.map_or_else(|| self.aggregator.sum(state), Ok)?;
        let Some(secret) = &self.secret else {
            return Ok((self.aggregator.release_shares(&sum, self.lr, self.rotation)?, None));
        };
        let metrics = self.aggregator.release_metrics(&sum, self.round, secret)?;
        Ok((self.aggregator.release(state, sum, self.round, self.lr, secret)?, metrics))
    }
}
