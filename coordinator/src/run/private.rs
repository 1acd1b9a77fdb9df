//! Rules of private runs: what the log and the server's algorithm may know, what a release costs, and the noise that
//! a commit adds to a sum. A run that promises nothing has the same rules, and they let everything through.

use crate::{
    machine::Facts,
    private::{PrivateAggregator, redact, redact_metrics},
    store::{Payment, RunRecord},
};
use algorithms::RoundFacts;
use proto::event::{Metrics, RunEvent};
use std::sync::Arc;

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
    pub(super) fn redact_facts(&self, facts: Facts) -> Facts {
        if self.0.is_some() { Facts { train_loss: None, examples: 1, ..facts } } else { facts }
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
