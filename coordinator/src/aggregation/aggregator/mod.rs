//! The aggregation mode of a run, and the updates that the open round has collected.
//!
//! [`Aggregator::new`] selects the mode. [`Aggregator::add`] takes each accepted upload, and [`Aggregator::finish`]
//! produces the round's aggregate during the commit. Both compute and may wait for the disk, so they run on blocking
//! threads. Each mode is implemented in its own file. The simulator drives the same code through [`LocalAggregator`].

mod answers;
mod buffered;
mod local;
mod masked;
mod mean;
mod outliers;
mod private;
mod robust;

use super::{
    masked::MaskedUpdate, privacy_policy::PrivacyPolicy, relay_sum::RelaySum, shared_run::SharedRun,
    upload::ValidatedUpdate,
};
use crate::{
    machine::{
        AcceptedUpdate, AsyncState, Event, MASKED_METADATA, StoredUpdate, UpdateRejection,
        secret::RoundSecret,
    },
    private::PrivacyState,
    store::RunRecord,
};
use algorithms::{Vector, Vectors, combine::Combiner, fold::Accumulator};
pub use answers::AnswerSum;
use buffered::UpdateBuffer;
pub use local::{LocalAggregator, LocalAggregatorError};
pub(crate) use masked::MaskedSum;
use mean::RunningMean;
use private::PrivateSum;
use proto::{digest::Digest, event::RoundMetrics};
use robust::SpooledUpdates;
use spec::plan::Aggregation;
use std::{io, path::Path};

/// The settings and the storage that an [`Aggregator`] works with.
///
/// A method returns `None` if it gave up. A coordinator retries until it shuts down, and a simulation does not retry.
pub(crate) trait AggregationContext {
    fn run(&self) -> &SharedRun;

    fn spool_folder(&self) -> &Path;

    /// Performs an operation on a spool file.
    fn access_spool<T>(&self, step: impl FnMut() -> io::Result<T>) -> Option<T>;

    /// Stores a buffered update under its digest.
    fn write_vector(&self, vector: &Vector) -> Option<Digest>;

    /// Reads a buffered update or a server vector.
    fn read_vector(&self, digest: Digest) -> Option<Vector>;

    /// Returns whether the commit can apply an [`Aggregate::Sum`] to the record's vectors.
    fn can_stream(&self, record: &RunRecord) -> bool;
}

/// The updates of the open round, in the form that the run's aggregation mode needs.
#[derive(Debug)]
pub(crate) enum Aggregator {
    /// A weighted mean, accumulated as updates arrive. This includes combiners that weigh each update separately, and
    /// private runs with a local mechanism.
    Mean(RunningMean),
    /// A Byzantine-robust combiner that needs all updates at once, such as the median or Krum.
    Robust(Combiner, SpooledUpdates),
    /// Asynchronous training with FedBuff or FedAsync.
    Buffered(UpdateBuffer),
    /// A sum of clipped updates with central or distributed differential privacy.
    Private(PrivateSum),
    /// Secure aggregation, with or without differential privacy.
    Masked(MaskedSum),
    /// The answers of an analysis. With secure aggregation, they take this form once their sum is unmasked.
    Answers(AnswerSum),
}

/// A complete upload that is ready for aggregation.
#[derive(Debug)]
pub(crate) enum Contribution {
    /// One worker's validated update.
    Update(ValidatedUpdate),
    /// The sum of several workers' updates, computed by a relay. One site's answer in an analysis has the same form.
    RelaySum(RelaySum),
    /// One worker's masked update.
    Masked(MaskedUpdate),
}

/// The result of [`Aggregator::add`].
#[derive(Debug, PartialEq)]
pub(crate) enum AddOutcome {
    /// The contribution is part of the round.
    Added,
    /// The update is on disk under this digest.
    Stored(Digest),
    /// The update is invalid and was not added.
    Rejected(UpdateRejection),
    /// The update was dropped, and the worker must get no reply so that it uploads again.
    Dropped,
}

/// The result of [`Aggregator::finish`].
#[derive(Debug)]
pub(crate) enum Aggregate<'a> {
    /// The means to pass to the server step.
    Means(Vectors),
    /// The sum for an elementwise algorithm. The commit applies it in slices and never allocates the whole mean.
    Sum(&'a mut Accumulator),
    /// The sum of all sites' answers in an analysis.
    Answers(Vec<i64>),
    /// The model stays unchanged, because the sum of a secure round could not be recovered or the run only evaluates.
    Void,
}

impl Aggregator {
    /// Selects the aggregation mode of a run and returns an empty aggregator. Nothing is allocated yet.
    pub(crate) fn new(run: &SharedRun) -> Self {
        let pipeline = run.plan.pipeline();
        match pipeline.aggregation() {
            _ if pipeline.is_masked() => Self::Masked(MaskedSum::default()),
            Aggregation::Answers => Self::Answers(AnswerSum::default()),
            Aggregation::PrivateSum => Self::Private(PrivateSum::default()),
            Aggregation::Buffered(spec) => Self::Buffered(UpdateBuffer::new(spec)),
            Aggregation::Robust(combiner) => Self::Robust(combiner, SpooledUpdates::default()),
            _ => Self::Mean(RunningMean::default()),
        }
    }

    /// Creates the aggregator for the unmasked sum of an analysis's answers.
    pub(crate) fn from_answers(sum: Vec<i64>) -> Self {
        Self::Answers(AnswerSum(sum))
    }

    /// Returns this aggregator and leaves an empty one in its place.
    pub(crate) fn take(&mut self, run: &SharedRun) -> Self {
        std::mem::replace(self, Self::new(run))
    }

    /// Returns the event that reports a contribution to the state machine. The digest in an [`Event::Stored`] is zero
    /// until the caller fills it in from [`AddOutcome::Stored`].
    pub(crate) fn event_for(&self, contribution: &Contribution, privacy: &PrivacyPolicy) -> Event {
        match contribution {
            Contribution::Update(ValidatedUpdate { worker, round, stats, metadata, .. }) => {
                let (worker, round, stats) = (worker.clone(), *round, privacy.redact_metadata(*stats));
                if let Self::Buffered(_) = self {
                    let kept =
                        StoredUpdate { digest: Digest([0; 32]), steps: metadata.steps, lr: metadata.lr };
                    Event::Stored { worker, round, facts: stats, kept }
                } else {
                    Event::Update { worker, round, facts: stats }
                }
            }
            Contribution::RelaySum(sum) => Event::Summed { round: sum.round, updates: sum.updates.clone() },
            Contribution::Masked(update) => {
                Event::Update { worker: update.worker.clone(), round: update.round, facts: MASKED_METADATA }
            }
        }
    }

    /// Adds a contribution that the state machine is ready to accept.
    ///
    /// `draws` is the number of times that the worker was sampled for this round. `privacy` is the privacy state of a
    /// private run.
    ///
    /// # Errors
    /// Returns the reason why the run must fail. The aggregator is unusable afterwards.
    pub(crate) fn add(
        &mut self,
        contribution: Contribution,
        draws: usize,
        privacy: Option<&PrivacyState>,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        let run = context.run();
        match (self, contribution) {
            (Self::Mean(mean), Contribution::Update(update)) => mean.add(update, draws, context),
            (Self::Mean(mean), Contribution::RelaySum(sum)) => mean.merge(&sum, run),
            (Self::Robust(_, spool), Contribution::Update(update)) => spool.add(update, draws, context),
            (Self::Buffered(buffer), Contribution::Update(update)) => buffer.store(update, context),
            (Self::Private(sum), Contribution::Update(update)) => sum.add(update, privacy, run),
            (Self::Masked(sum), Contribution::Masked(update)) => Ok(sum.add(update, run)),
            (Self::Answers(sum), Contribution::RelaySum(answer)) => {
                let elements =
                    answer.elements.to_vec().map_err(|error| format!("cannot read an answer: {error}"))?;
                sum.add(elements, run.answer_length().unwrap_or(0))
                    .map(|()| AddOutcome::Added)
                    .map_err(|error| error.to_string())
            }
            // The upload service rejects these combinations.
            _ => Err("an upload does not match the run's aggregation mode".to_owned()),
        }
    }

    /// Removes the updates that are far larger than the others, and returns their rejections. Call before the commit.
    /// `model` reads the current model, and is rarely called.
    pub(crate) fn take_outliers(
        &mut self,
        run: &SharedRun,
        model: impl FnOnce() -> Option<Vector>,
    ) -> Vec<(String, UpdateRejection)> {
        let largest_weight = || model().map_or(0.0, |model| algorithms::squares_and_largest(&model).1.into());
        match self {
            _ if run.spec.vetting.max_norm.is_some() => Vec::new(),
            Self::Mean(RunningMean { spooled, .. }) | Self::Robust(_, spooled) => {
                spooled.take_outliers(largest_weight)
            }
            _ => Vec::new(),
        }
    }

    /// Copies the inputs of [`Self::finish`] that the state machine holds: the round's noise secret, or the list of
    /// buffered updates. `model_of` returns the digest of a model version that an update was trained on.
    pub(crate) fn prepare(
        &mut self,
        secret: Option<&RoundSecret>,
        buffer: Option<&AsyncState>,
        model_of: impl Fn(u64) -> Option<Digest>,
    ) {
        match self {
            Self::Mean(_) | Self::Robust(..) | Self::Answers(_) => {}
            Self::Buffered(updates) => updates.prepare(buffer, model_of),
            Self::Private(sum) => sum.prepare(secret),
            Self::Masked(sum) => sum.prepare(secret),
        }
    }

    /// Computes the aggregate of a round that accepted the updates in `accepted`. Call [`Self::prepare`] first.
    ///
    /// A private run advances its privacy state in `record`. Private and secure runs write the training loss that they
    /// may reveal into `metrics`. Returns `None` if the coordinator shuts down first, and an error message if the
    /// updates have no valid aggregate.
    pub(crate) fn finish(
        &mut self,
        accepted: &[AcceptedUpdate],
        record: &mut RunRecord,
        metrics: &mut RoundMetrics,
        context: &impl AggregationContext,
    ) -> Option<Result<Aggregate<'_>, String>> {
        if self.is_void(accepted) {
            return Some(Ok(Aggregate::Void));
        }
        let means = match self {
            Self::Mean(mean) => return mean.finish(context, context.can_stream(record)).map(Ok),
            Self::Answers(sum) => return Some(Ok(Aggregate::Answers(std::mem::take(&mut sum.0)))),
            Self::Robust(combiner, spool) => spool.finish(combiner, record, context)?,
            Self::Buffered(updates) => updates.finish(record, context)?,
            Self::Private(sum) => sum.finish(record, metrics, context.run()),
            Self::Masked(sum) => sum.finish(record, metrics, context.run()),
        };
        Some(means.map(Aggregate::Means))
    }

    /// Returns whether this is a secure round that ends without a sum.
    pub(crate) fn is_void(&self, accepted: &[AcceptedUpdate]) -> bool {
        matches!(self, Self::Masked(_) | Self::Answers(_)) && accepted.is_empty()
    }

    /// Returns whether an upload that is interrupted during one round is still useful in the next.
    pub(crate) fn accepts_stale_updates(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    /// Reuses the zeroed accumulators of a finished aggregator for the next round, if its mode has any.
    pub(crate) fn recycle(&mut self, finished: Self) {
        if matches!(finished, Self::Mean(_) | Self::Buffered(_)) {
            *self = finished;
        }
    }
}

#[cfg(test)]
mod tests;
