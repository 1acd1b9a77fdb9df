//! The settings and the upload memory of a run, which its actor shares with the services.

use super::{
    buffer_pool::BufferPool, inbox::UploadInbox, masked::CurrentMaskingGroup, privacy_policy::PrivacyPolicy,
    relay_sum, store_wait,
};
use crate::{Config, store::RunRecord};
use algorithms::{Vector, compress::UploadCodec, fold::Fold};
use page::view::BrokenTransfers;
use spec::{
    RunSpec, SpecError,
    plan::{RunPlan, Target},
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

/// The settings derived from a run's record, and the memory for its uploads. Services use both without going
/// through the actor.
#[derive(Debug)]
pub(crate) struct SharedRun {
    /// Whether the stored run cannot be loaded. The other fields then do not describe it.
    pub(crate) is_placeholder: bool,
    pub(crate) id: String,
    pub(crate) spec: RunSpec,
    /// The run file in the form that is sent to workers.
    pub(crate) spec_json: String,
    /// Workers that may not take part.
    pub(crate) without: BTreeSet<String>,
    /// The id of the run that this one replaces.
    pub(crate) replaces: Option<String>,
    pub(crate) plan: RunPlan,
    /// The number of model parameters.
    pub(crate) length: usize,
    /// Names and lengths of the vectors in an upload, in order.
    pub(crate) upload: Vec<(&'static str, usize)>,
    /// Compression of uploads, if the run asks for it.
    pub(crate) packing: Option<UploadCodec>,
    /// The names of the vectors on the wire, and their lengths in 4-byte words.
    pub(crate) wire: Vec<(&'static str, usize)>,
    pub(crate) folds: Vec<Fold>,
    pub(crate) bytes_up: AtomicU64,
    pub(crate) bytes_down: AtomicU64,
    /// The number of interrupted uploads.
    pub(crate) broken_up: AtomicU64,
    /// The number of interrupted downloads.
    pub(crate) broken_down: AtomicU64,
    pub(crate) buffers: BufferPool,
    pub(crate) inbox: UploadInbox,
    pub(crate) privacy: PrivacyPolicy,
    pub(crate) masking_group: CurrentMaskingGroup,
    /// The number of rounds whose metrics are final.
    pub(crate) settled_rounds: AtomicU64,
    /// In an analysis, the number of integers in an answer to the current question.
    pub(crate) answer_length: AtomicUsize,
    pub(crate) store_wait: store_wait::StoreWait,
}

impl SharedRun {
    /// Derives the settings from a run's record.
    pub(crate) fn new(
        record: &RunRecord,
        privacy: PrivacyPolicy,
        config: &Config,
    ) -> Result<Self, SpecError> {
        let plan = RunPlan::from_validated(record.spec.clone(), Target::Coordinator)?
            .with_layout(&record.tensors)?;
        Self::from_plan(plan, record, privacy, config)
    }

    pub(crate) fn from_plan(
        plan: RunPlan,
        record: &RunRecord,
        privacy: PrivacyPolicy,
        config: &Config,
    ) -> Result<Self, SpecError> {
        let (spec, algorithm) = (plan.spec(), plan.algorithm().map(Arc::as_ref));
        let length = if plan.pipeline().is_analysis() { 0 } else { record.length as usize };
        let upload = algorithm.map_or_else(Vec::new, |algorithm| spec.upload(algorithm, length));
        let folds = algorithm.map_or_else(Vec::new, |algorithm| spec.folds(algorithm));
        let packing = match algorithm {
            Some(algorithm) if record.has_model() => spec.packing(algorithm, &record.tensors)?,
            _ => None,
        };
        let wire = crate::aggregation::traffic::wire_lengths(&plan, packing.as_ref(), length);
        // A masked or dense upload stays encoded in memory, and any other is decoded as a whole.
        let stays_encoded =
            plan.pipeline().is_masked() || packing.as_ref().is_some_and(UploadCodec::is_dense);
        let held = if stays_encoded { &wire } else { &upload };
        let payload = held.iter().map(|(_, words)| *words as u64 * 4).sum();
        let slots = config.upload_slots(payload);
        let inbox = UploadInbox::new(config, payload, slots);
        Ok(Self {
            id: record.id.clone(),
            spec: record.spec.clone(),
            is_placeholder: record.is_placeholder(),
            spec_json: record.spec.to_job_json(),
            without: record.history.without.clone(),
            replaces: record.history.replaces.as_ref().map(|replaced| replaced.run.clone()),
            wire,
            packing,
            length,
            upload,
            folds,
            plan,
            bytes_up: 0.into(),
            bytes_down: 0.into(),
            broken_up: 0.into(),
            broken_down: 0.into(),
            buffers: BufferPool::new(slots),
            inbox,
            store_wait: store_wait::StoreWait::default(),
            privacy,
            masking_group: CurrentMaskingGroup::default(),
            // The newest round's metrics may still wait for an evaluation.
            settled_rounds: record.round.saturating_sub(1).into(),
            answer_length: record.analysis.as_ref().map_or(0, |progress| progress.answer_length).into(),
        })
    }

    /// Returns whether the model's tensors are known.
    pub(crate) fn has_model(&self) -> bool {
        self.spec.external().is_none_or(|model| !model.tensors.is_empty())
    }

    /// Returns the size of an upload on the wire, in 4-byte words.
    pub(crate) fn wire_words(&self) -> usize {
        let words = || self.wire.iter().map(|(_, words)| words).sum();
        self.answer_length().map_or_else(words, |length| length * relay_sum::WORDS_PER_SUM_ELEMENT)
    }

    /// Returns the number of integers in an answer to the current question, or `None` in a training run.
    pub(crate) fn answer_length(&self) -> Option<usize> {
        self.plan.pipeline().is_analysis().then(|| self.answer_length.load(Ordering::Relaxed))
    }

    /// Returns the names and lengths of a round's sums, in order.
    pub(crate) fn sums(&self) -> Vec<(&'static str, usize)> {
        if let Some(length) = self.answer_length() {
            return vec![(proto::analysis::ANSWER, length)];
        }
        let length = |fold: &Fold| self.upload.iter().find(|(name, _)| *name == fold.from);
        self.folds.iter().map(|fold| (fold.into, length(fold).map_or(0, |(_, length)| *length))).collect()
    }

    /// Returns the numbers of interrupted transfers, or `None` if they could reveal who takes part.
    pub(crate) fn broken_transfers(&self) -> Option<BrokenTransfers> {
        (!self.privacy.hides_cohort()).then(|| BrokenTransfers {
            down: self.broken_down.load(Ordering::Relaxed),
            up: self.broken_up.load(Ordering::Relaxed),
        })
    }

    /// Returns vectors without other owners to the buffer pool.
    pub(crate) fn reuse(&self, vectors: impl IntoIterator<Item = Vector>) {
        for vector in vectors.into_iter().filter_map(|vector| Arc::try_unwrap(vector).ok()) {
            self.buffers.give(vector);
        }
    }

    /// Returns and resets the numbers of bytes downloaded and uploaded.
    pub(crate) fn take_bytes(&self) -> (u64, u64) {
        (self.bytes_down.swap(0, Ordering::Relaxed), self.bytes_up.swap(0, Ordering::Relaxed))
    }
}
