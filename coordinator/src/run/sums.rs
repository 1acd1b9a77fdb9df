//! Updates that come added up, from a relay: which runs allow it, and the run as a relay sees it.
//!
//! A relay folds the updates of its region as the coordinator would, into integers, and integers add up: the mean has
//! the same bits as if each update had come by itself.

use super::{Command, RunHandle, Shared, private::PrivacyRules};
use crate::{Config, machine::Counted, store::RunRecord};
use algorithms::{MODEL, cohort::draw::Sampler, fold::UploadFacts};
use proto::{
    spec::{RunSpec, SpecError},
    v1::{Assignment, RunSummary},
};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Words of four bytes in an element of a sum.
pub(crate) const WORDS: usize = 2;

/// The vetted updates of several workers, added up.
#[derive(Debug)]
pub(crate) struct Sum {
    pub(crate) round: u64,
    pub(crate) updates: Vec<Counted>,
    /// Scalars of each update that the folds need.
    pub(crate) facts: Vec<UploadFacts>,
    /// Sums of the run's folds, end to end.
    pub(crate) elements: Vec<i64>,
}

/// Tells whether the coordinator needs no more of a run's updates than their sum. Those of other runs go through a relay
/// one by one.
pub(crate) fn adds_up(spec: &RunSpec) -> bool {
    // A worker that is drawn twice counts twice, and only the coordinator knows who is.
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
    /// A run of the coordinator above, as an assignment describes it, whose updates a relay takes in; and the commands
    /// that the services send it.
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
        // A sum that a file has spoilt could not be collected again here.
        let shared = Shared { spill_folder: None, ..Shared::new(&record, PrivacyRules::new(None), config)? };
        let shared = Arc::new(shared);
        let (commands, received) = mpsc::channel(super::QUEUE);
        let summary = watch::channel(RunSummary::default()).1;
        let log = watch::channel((0, false)).1;
        Ok((Self { shared, number: 0, commands, summary, log }, received))
    }
}
