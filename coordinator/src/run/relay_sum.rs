//! Sums of updates from a relay: which runs allow them, and a relay's handle for such a run.
//!
//! A relay accumulates its region's updates into the same fixed-point integers as the coordinator. Integer
//! addition is associative, so the mean has the same bits as if each update had arrived separately.

use super::{ActorCommand, RunHandle, SharedRun, privacy_policy::PrivacyPolicy};
use crate::{Config, machine::AcceptedUpdate, store::RunRecord};
use algorithms::{MODEL, cohort::sampler::CohortSampler, fold::UploadMetadata};
use proto::{
    spec::{RunSpec, SpecError},
    v1::{Assignment, RunSummary},
};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// The number of 4-byte words per element of a sum.
pub(crate) const WORDS_PER_SUM_ELEMENT: usize = 2;

/// The sum of several workers' validated updates.
#[derive(Debug)]
pub(crate) struct RelaySum {
    pub(crate) round: u64,
    pub(crate) updates: Vec<AcceptedUpdate>,
    /// The aggregation metadata of each update.
    pub(crate) metadata: Vec<UploadMetadata>,
    /// The concatenated sums of the run's accumulators.
    pub(crate) elements: Vec<i64>,
}

/// Returns whether a relay may sum a run's updates. Otherwise it forwards them one by one.
pub(crate) fn allows_relay_sums(spec: &RunSpec) -> bool {
    // A worker that is sampled twice counts twice, and only the coordinator knows the sample.
    let repeats = matches!(spec.cohort.sampler, Some(CohortSampler::WithReplacement {}));
    let is_single = spec.asynchronous.is_some()
        || spec.spooled_combiner().is_some()
        || spec.packs_uploads()
        || spec.privacy.is_some()
        || spec.secure.is_some()
        || repeats;
    !is_single
}

impl RunHandle {
    /// Creates a relay's handle for the upstream run in an assignment. Also returns the receiver for the
    /// services' commands.
    pub(crate) fn for_relay(
        assignment: &Assignment,
        spec: RunSpec,
        config: &Config,
    ) -> Result<(Self, mpsc::Receiver<ActorCommand>), SpecError> {
        let model = assignment.vectors.iter().find(|vector| vector.name == MODEL);
        let record = RunRecord {
            id: assignment.run.clone(),
            length: model.map_or(0, |model| model.length),
            spec: spec.clone(),
            ..RunRecord::accepted(0, spec)
        };
        // Do not spill: a relay could not rebuild a sum after a failed read from a spill file.
        let shared =
            SharedRun { spill_folder: None, ..SharedRun::new(&record, PrivacyPolicy::new(None), config)? };
        let shared = Arc::new(shared);
        let (commands, received) = mpsc::channel(super::QUEUE);
        let summary = watch::channel(RunSummary::default()).1;
        let alerts = watch::channel(Vec::new()).1;
        let log = watch::channel((0, false)).1;
        Ok((Self { shared, number: 0, commands, summary, alerts, log }, received))
    }
}
