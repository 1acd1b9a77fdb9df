//! Drives an [`Aggregator`] without a network or a store, for the simulator.
//!
//! Vectors stay in memory. Masks cancel in a sum, so a secure round adds the same integers without them.

use super::{AddOutcome, Aggregate, AggregationContext, Aggregator, Contribution, MaskedSum};
use crate::{
    Config,
    aggregation::{
        buffer_pool::BufferPool, privacy_policy::PrivacyPolicy, shared_run::SharedRun, traffic,
        upload::ValidatedUpdate, validation::measure_local_upload,
    },
    machine::{
        AcceptedUpdate, Action, BufferedUpdate, Event, MASKED_METADATA, MemberState, RoundMachine,
        UpdateRejection, UpdateStats, UploadDecision,
    },
    private::PrivateAggregator,
    store::RunRecord,
};
use algorithms::{RoundMetadata, Vector, Vectors, ring::RingVector};
use proto::{digest::Digest, event::RoundMetrics, v1::UploadHeader};
use spec::{SpecError, plan::RunPlan};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// An error from aggregating in this process.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalAggregatorError {
    /// The spool file in this folder cannot be written or read.
    #[error("{}: {}", .0.display(), .1)]
    Spool(PathBuf, io::Error),
    /// The updates have no valid aggregate.
    #[error("{0}")]
    Failed(String),
}

/// The coordinator's aggregator, for training updates that are made in this process.
#[derive(Debug)]
pub struct LocalAggregator {
    aggregator: Aggregator,
    context: MemoryContext,
    /// The digests of the models that the buffered updates were trained on, by version.
    bases: BTreeMap<u64, Digest>,
}

impl LocalAggregator {
    /// Creates the aggregator of a run that has its model. A private run needs its `mechanism`.
    ///
    /// # Errors
    /// Fails if the run file does not fit the model's tensors.
    pub fn new(
        plan: RunPlan,
        record: &RunRecord,
        mechanism: Option<Arc<PrivateAggregator>>,
        spool_folder: PathBuf,
    ) -> Result<Self, SpecError> {
        let run = SharedRun::from_plan(plan, record, PrivacyPolicy::new(mechanism), &Config::default())?;
        // Updates bring their own memory, so a pool would only hoard it.
        let run = SharedRun { buffers: BufferPool::new(0), ..run };
        Ok(Self {
            aggregator: Aggregator::new(&run),
            context: MemoryContext {
                run,
                spool_folder,
                vectors: RefCell::default(),
                spool_error: RefCell::default(),
            },
            bases: BTreeMap::new(),
        })
    }

    /// Returns the bytes that one upload takes in a real cohort of `members`.
    ///
    /// # Errors
    /// Fails if no masking group can have this size.
    pub fn upload_bytes(&self, members: usize) -> Result<u64, SpecError> {
        traffic::upload_bytes(&self.context.run.plan, self.context.run.wire_words(), members)
    }

    /// Validates a decompressed update, and adds it if `machine` would accept it. Returns the event to send to `machine`.
    ///
    /// # Errors
    /// Fails if the update cannot be spooled, or if the run takes no unmasked updates.
    pub fn add(
        &mut self,
        machine: &RoundMachine,
        record: &RunRecord,
        header: UploadHeader,
        upload: Vectors,
    ) -> Result<Event, LocalAggregatorError> {
        let run = &self.context.run;
        let algorithm = run.plan.algorithm().ok_or_else(|| failed("only training aggregates updates"))?;
        let validated = measure_local_upload(&header, &upload, &run.spec, algorithm.as_ref(), run.length);
        let UploadHeader { worker, round, examples, train_loss, seconds, .. } = header;
        let rejected = |UpdateRejection { reason, detail }| Event::Rejected {
            worker: worker.clone(),
            round,
            reason,
            detail,
        };
        let (metadata, magnitude) = match validated {
            Ok(validated) => validated,
            Err(rejection) => return Ok(rejected(rejection)),
        };
        let update = Contribution::Update(ValidatedUpdate {
            worker: worker.clone(),
            round,
            stats: UpdateStats {
                examples,
                train_loss: Some(train_loss).filter(|loss| loss.is_finite()),
                seconds,
            },
            metadata,
            is_empty: false,
            magnitude,
            payload: into_concatenated(upload).into(),
        });
        // The caller holds all clients' data, so nothing is redacted.
        let mut event = self.aggregator.event_for(&update, &PrivacyPolicy::new(None));
        if machine.offer(&worker, round) != UploadDecision::Accept {
            return Ok(event);
        }
        let outcome =
            self.aggregator.add(update, machine.draws(&worker), record.privacy.as_ref(), &self.context);
        self.context.check_spool()?;
        match (outcome.map_err(failed)?, &mut event) {
            (AddOutcome::Rejected(rejection), _) => return Ok(rejected(rejection)),
            (AddOutcome::Stored(digest), Event::Stored { kept, .. }) => kept.digest = digest,
            _ => {}
        }
        Ok(event)
    }

    /// Like [`Self::add`], for the integers that a worker of a secure run would mask.
    ///
    /// # Errors
    /// Fails if the run has no secure aggregation.
    pub fn add_integers(
        &mut self,
        machine: &RoundMachine,
        worker: String,
        round: u64,
        integers: RingVector,
    ) -> Result<Event, LocalAggregatorError> {
        if machine.offer(&worker, round) == UploadDecision::Accept {
            self.masked_sum()?.uploads.add_unmasked(integers);
        }
        Ok(Event::Update { worker, round, facts: MASKED_METADATA })
    }

    /// Decodes the sum of a secure round that `machine` has asked to seal. Returns the event to send to `machine`.
    ///
    /// # Errors
    /// Fails if the run has no secure aggregation.
    pub fn unmask(
        &mut self,
        machine: &RoundMachine,
        record: &RunRecord,
    ) -> Result<Event, LocalAggregatorError> {
        let (round, cohort) = (machine.round(), machine.cohort());
        let updates = cohort.values().filter(|member| matches!(member, MemberState::Counted(_))).count();
        let sum = std::mem::take(&mut self.masked_sum()?.uploads).into_sum();
        let decoded = MaskedSum::from_unmasked(
            &self.context.run,
            record.privacy.as_ref(),
            sum,
            updates,
            round,
            cohort.len(),
        );
        let fault = decoded.map(|sum| self.aggregator = Aggregator::Masked(sum)).err();
        Ok(Event::Unmasked { round, fault })
    }

    fn masked_sum(&mut self) -> Result<&mut MaskedSum, LocalAggregatorError> {
        match &mut self.aggregator {
            Aggregator::Masked(sum) => Ok(sum),
            _ => Err(failed("the run has no secure aggregation")),
        }
    }

    /// Rejects the updates that are far larger than the others. If there are any, the returned actions replace the commit.
    pub fn reject_outliers(&mut self, machine: &mut RoundMachine, model: &Vector) -> Option<Vec<Action>> {
        machine.retract(self.aggregator.take_outliers(&self.context.run, || Some(Arc::clone(model))))
    }

    /// Keeps the model that an asynchronous update was trained on, until the next commit.
    pub fn retain_base(&mut self, version: u64, digest: Digest, model: Vector) {
        self.bases.insert(version, digest);
        self.context.vectors.get_mut().insert(digest, model);
    }

    /// Returns a buffered update's values and the model that it was trained on, for a checkpoint.
    pub fn buffered(&self, update: &BufferedUpdate) -> Option<(Vector, Vector)> {
        let base = self.context.read_vector(*self.bases.get(&update.version)?)?;
        Some((self.context.read_vector(update.kept.digest)?, base))
    }

    /// Restores what [`Self::buffered`] returned.
    pub fn restore_buffered(&mut self, update: &BufferedUpdate, values: Vector, base: Vector) {
        self.context.vectors.get_mut().insert(update.kept.digest, values);
        self.retain_base(update.version, Digest::hash_vector(&base), base);
    }

    /// Discards the updates of an abandoned round. Buffered updates stay, as they do in the state machine.
    pub fn discard_round(&mut self) {
        self.aggregator = Aggregator::new(&self.context.run);
    }

    /// Returns the means of the round that `machine` commits, or `None` if it is void. `server` holds the vectors of
    /// `record`. Advances the record's privacy state, and writes what a private or secure sum reveals into `metrics`.
    ///
    /// # Errors
    /// Fails if the updates cannot be read or have no valid aggregate.
    pub fn finish(
        &mut self,
        machine: &RoundMachine,
        accepted: &[AcceptedUpdate],
        record: &mut RunRecord,
        server: &Vectors,
        metrics: &mut RoundMetrics,
    ) -> Result<Option<Vectors>, LocalAggregatorError> {
        let stored =
            server.iter().filter_map(|(name, vector)| Some((*record.vectors.get(name)?, Arc::clone(vector))));
        self.context.vectors.get_mut().extend(stored);
        let mut aggregator = self.aggregator.take(&self.context.run);
        let bases = std::mem::take(&mut self.bases);
        aggregator.prepare(machine.secret(), machine.async_state(), |version| bases.get(&version).copied());
        let aggregate = aggregator.finish(accepted, record, metrics, &self.context);
        // The server step works in place only on vectors without other owners.
        self.context.vectors.get_mut().clear();
        self.context.check_spool()?;
        let means = match aggregate.transpose().map_err(failed)? {
            Some(Aggregate::Means(means)) => Some(means),
            Some(Aggregate::Void) => None,
            _ => return Err(failed(format!("the updates of round {} are missing", metrics.round))),
        };
        self.aggregator.recycle(aggregator);
        Ok(means)
    }

    /// Returns the round metadata that the algorithm may use without learning who took part in a private run.
    pub fn round_metadata(&self, metadata: RoundMetadata) -> RoundMetadata {
        self.context.run.privacy.round_metadata(metadata)
    }
}

fn failed(reason: impl Into<String>) -> LocalAggregatorError {
    LocalAggregatorError::Failed(reason.into())
}

/// Concatenates vectors in the memory of the first, so that a single vector is not copied.
fn into_concatenated(vectors: Vectors) -> Vec<f32> {
    let mut vectors = vectors.into_values();
    let mut values = vectors.next().map_or_default(Arc::unwrap_or_clone);
    vectors.for_each(|vector| values.extend_from_slice(&vector));
    values
}

/// Storage that keeps vectors in memory, and reports a failing spool file instead of retrying.
#[derive(Debug)]
struct MemoryContext {
    run: SharedRun,
    spool_folder: PathBuf,
    vectors: RefCell<BTreeMap<Digest, Vector>>,
    spool_error: RefCell<Option<io::Error>>,
}

impl MemoryContext {
    fn check_spool(&self) -> Result<(), LocalAggregatorError> {
        self.spool_error
            .take()
            .map_or(Ok(()), |error| Err(LocalAggregatorError::Spool(self.spool_folder.clone(), error)))
    }
}

impl AggregationContext for MemoryContext {
    fn run(&self) -> &SharedRun {
        &self.run
    }

    fn spool_folder(&self) -> &Path {
        &self.spool_folder
    }

    fn access_spool<T>(&self, mut step: impl FnMut() -> io::Result<T>) -> Option<T> {
        step().map_err(|error| self.spool_error.replace(Some(error))).ok()
    }

    fn write_vector(&self, vector: &Vector) -> Option<Digest> {
        let digest = Digest::hash_vector(vector);
        self.vectors.borrow_mut().insert(digest, Arc::clone(vector));
        Some(digest)
    }

    fn read_vector(&self, digest: Digest) -> Option<Vector> {
        self.vectors.borrow().get(&digest).cloned()
    }

    fn can_stream(&self, _: &RunRecord) -> bool {
        false
    }
}
