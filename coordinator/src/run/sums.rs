//! Sums of updates from a relay: which runs allow them, and a relay's handle for such a run.
//!
//! A relay accumulates its region's updates into the same fixed-point integers as the coordinator. Integer
//! addition is associative, so the mean has the same bits as if each update had arrived separately.

use super::{Command, RunHandle, Shared, private::PrivacyRules};
use crate::{Config, machine::Counted, store::RunRecord};
use algorithms::{MODEL, cohort::draw::Sampler, fold::UploadFacts};
use proto::{
    spec::{RunSpec, SpecError},
    v1::{Assignment, RunSummary},
};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// The number of 4-byte words per element of a sum.
pub(crate) const WORDS: usize = 2;

/// The sum of several workers' validated updates.
#[derive(Debug)]
pub(crate) struct Sum {
    pub(crate) round: u64,
    pub(crate) updates: Vec<Counted>,
    /// The aggregation metadata of each update.
    pub(crate) facts: Vec<UploadFacts>,
    /// The concatenated sums of the run's accumulators.
    pub(crate) elements: Vec<i64>,
}

/// Returns whether a relay may sum a run's updates. Otherwise it forwards them one by one.
pub(crate) fn adds_up(spec: &RunSpec) -> bool {
    // A worker that is sampled twice counts twice, and only the coordinator knows the sample.
    let repeats = matches!(spec.cohort.sampler, Some(Sampler::WithReplacement {}));
    let is_single = spec.asynchronous.is_some()
        || spec.spooled().is_some()
        || spec.packs_uploads()
        || spec.privacy.is_some()
        || spec.secure.is_some()
        || repeats;
    !is_single
}

impl RunHandle {
    /// Creates a relay's handle for the upstream run in an assignment. Also returns the receiver for the
    /// services' commands.
    pub(crate) fn of_relay(
        assignment: &Assignment,
        spec: RunSpec,
        config: &Config,
    ) -> Result<(Self, mpsc::Receiver<Command>), SpecError> {
        let model = assignment.vectors.iter().find(|vector| vector.name == MODEL);
        let record = RunRecord {
            id: assignment.run.clone(),
            length: model.map_or(0, |model| model.length),
            spec: spec.clone(),
            ..RunRecord::accepted(0, spec)
        };
        // Do not spill: a relay could not rebuild a sum after a failed read from a spill file.
        let shared = Shared { spill_folder: None, ..Shared::new(&record, PrivacyRules::new(None), config)? };
        let shared = Arc::new(shared);
        let (commands, received) = mpsc::channel(super::QUEUE);
        let summary = watch::channel(RunSummary::default()).1;
        let log = watch::channel((0, false)).1;
        Ok((Self { shared, number: 0, commands, summary, log }, received))
    }
}
