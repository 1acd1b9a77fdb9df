//! The privacy policy of a run: what the log and the algorithm may learn, and what each release costs. For a
//! run without differential privacy, the policy lets everything through.

use crate::{
    machine::UpdateStats,
    private::{PrivateAggregator, redact, redact_metrics},
    store::{LedgerCharge, RunRecord},
};
use algorithms::RoundMetadata;
use proto::event::{RoundMetrics, RunEvent};
use spec::{
    SpecError,
    plan::{RunPlan, Target},
};
use std::sync::Arc;

/// Applies a run's privacy guarantee, if it has one.
#[derive(Debug, Clone)]
pub(crate) struct PrivacyPolicy(Option<Arc<PrivateAggregator>>);

impl PrivacyPolicy {
    /// Creates the policy for this mechanism. `None` means that the run is not private.
    pub(crate) fn new(aggregator: Option<Arc<PrivateAggregator>>) -> Self {
        Self(aggregator)
    }

    /// Creates the policy for a run with the model that it has now.
    pub(crate) fn for_record(record: &RunRecord) -> Result<Self, SpecError> {
        let plan = RunPlan::from_validated(record.spec.clone(), Target::Coordinator)?;
        Ok(Self(PrivateAggregator::from_plan(&plan, record.length as usize)?.map(Arc::new)))
    }

    /// Returns the privacy mechanism of a private run.
    pub(crate) fn mechanism(&self) -> Option<&PrivateAggregator> {
        self.0.as_deref()
    }

    /// Returns the privacy mechanism if it sums the updates, that is, unless it is a local mechanism.
    pub(super) fn summing_mechanism(&self) -> Option<&Arc<PrivateAggregator>> {
        self.0.as_ref().filter(|aggregator| aggregator.adds_noise())
    }

    /// Returns whether the cohort must stay secret.
    pub(crate) fn hides_cohort(&self) -> bool {
        self.0.as_ref().is_some_and(|aggregator| aggregator.hides_cohort())
    }

    /// Removes the loss and example count from a private run's update metadata, because the accounting does
    /// not cover them.
    pub(super) fn redact_metadata(&self, metadata: UpdateStats) -> UpdateStats {
        if self.0.is_some() { UpdateStats { train_loss: None, examples: 1, ..metadata } } else { metadata }
    }

    /// Returns the event as it may be logged, or `None` if it must be withheld.
    pub(crate) fn redact_event(&self, event: RunEvent) -> Option<RunEvent> {
        if self.hides_cohort() { redact(event) } else { Some(event) }
    }

    /// Removes everything from a round's metrics that would reveal a secret cohort.
    pub(crate) fn redact_metrics(&self, metrics: &mut RoundMetrics) {
        if self.hides_cohort() {
            redact_metrics(metrics);
        }
    }

    /// Returns the round metadata that the algorithm may use without learning who took part.
    pub(crate) fn round_metadata(&self, metadata: RoundMetadata) -> RoundMetadata {
        self.summing_mechanism().map_or(metadata, |aggregator| aggregator.round_facts())
    }

    /// Returns the ledger charge for committing a round. Pass `is_free` for a round that releases nothing.
    pub(crate) fn payment(&self, dataset: &str, round: u64, is_free: bool) -> Option<LedgerCharge> {
        let payment = payment(self.mechanism()?, dataset, round + 1);
        Some(LedgerCharge { event: payment.event.filter(|_| !is_free), ..payment })
    }
}

/// Returns the ledger charge for one release. Rounds count from 1, and round 0 is the cost charged in
/// advance.
pub(crate) fn payment(aggregator: &PrivateAggregator, dataset: &str, round: u64) -> LedgerCharge {
    let spec = aggregator.spec();
    LedgerCharge {
        dataset: dataset.to_owned(),
        unit: spec.unit(),
        adjacency: spec.adjacency(),
        round,
        event: aggregator.cost(round).cloned(),
        gate: aggregator.plan().gate,
        delta: spec.delta(),
    }
}

/// Erases the secrets of a run that has ended and will release nothing more.
pub(crate) fn forget_secrets(record: &mut RunRecord) {
    record.opening = None;
    if let Some(state) = &mut record.privacy {
        state.stream = None;
    }
}
