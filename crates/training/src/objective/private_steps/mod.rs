//! DP-SGD for custom models.
//!
//! This module tests the model before a run's first step, derives secret seeds for its randomness, and treats
//! a record without a usable gradient as zero.

use super::{ClientData, Objective, ObjectiveError};
use crate::{
    ClippedGradients, LocalNoise, LocalResult, ProgressCallback, RecordBound, StepProgress, TrainError,
    TrainJob, dp_sgd::run_dp_sgd, thread_limit::ThreadLimit,
};
use privacy::sampler::NoiseKey;
use rand_chacha::rand_core::Rng;
use std::{cell::Cell, collections::BTreeSet};

/// Bound on the relative rounding error of a clipped gradient's norm. Gradients are clipped this much below
/// the norm that the accountant assumes.
const ROUNDING: f64 = 1.0 / 1_048_576.0;
/// Random streams of a step's key. They reveal nothing about streams 0 and 1, which the noise and the record
/// sampling use.
const SEED_STREAM: u32 = 16;
const TRIAL_STREAM: u32 = 17;
/// Maximum number of records in the trial. If half of a site's records are usable, all 64 fail with
/// probability 2^-64.
const TRIAL_RECORDS: usize = 64;
/// Clipping bound for the trial. It is small enough that a model which does not clip exceeds it on almost any
/// record.
const TRIAL_BOUND: RecordBound = RecordBound { norm: 1.0 / 8192.0, by_layer: false };

/// A client's records, and the model that computes their gradients.
pub(super) struct PrivateRecords<'a, O> {
    pub(super) objective: &'a mut O,
    pub(super) client: ClientData<'a>,
    /// Number of the client's records.
    pub(super) count: usize,
}

/// Classification of the gradient sum that a model returned for a group of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SumStatus {
    Usable,
    Zero,
    /// The model failed, or the sum is not finite.
    Failed,
    /// The norm exceeds the maximum for this number of clipped gradients.
    TooLong,
}

impl<O: Objective> PrivateRecords<'_, O> {
    /// Refuses a model that would train on noise alone: one for which no record of a secret sample has a gradient.
    ///
    /// `initial` must be the model's own initial weights. With the run's weights, an operator could choose them so
    /// that only records with some property pass.
    pub(super) fn trial(&mut self, initial: &[f32], key: &NoiseKey) -> Result<(), ObjectiveError> {
        self.objective.begin_private()?;
        let mut random = key.release(0).stream(TRIAL_STREAM, 0);
        let mut tried = BTreeSet::new();
        let mut sum = vec![0.0; initial.len()];
        while tried.len() < self.count.min(TRIAL_RECORDS) {
            let record = (random.next_u64() % self.count as u64) as usize;
            if !tried.insert(record) {
                continue;
            }
            match self.sum(initial, &[record], random.next_u64() >> 12, TRIAL_BOUND, &mut sum)? {
                SumStatus::Usable => return Ok(()),
                SumStatus::Zero => tracing::warn!("a record of the DP-SGD trial has a gradient of zero"),
                SumStatus::Failed => {}
                SumStatus::TooLong => {
                    let text = "the model does not clip gradients as `dp_sgd` requires; make its `clipped_gradient` \
                                scale each record's gradient to at most `norm`";
                    return Err(ObjectiveError::Model(text.into()));
                }
            }
        }
        let text = "the model gave no usable gradient in a trial, so `dp_sgd` would train on noise alone; the \
                    worker's log has the error, and the loss must accept a batch of one record";
        Err(ObjectiveError::Model(text.into()))
    }

    /// Performs the local run of a DP-SGD job.
    pub(super) fn train(
        self,
        job: &TrainJob,
        private: &LocalNoise,
        cores: ThreadLimit,
        report: ProgressCallback<'_>,
    ) -> Result<LocalResult, TrainError> {
        let step = Cell::new(0);
        let steps = ObjectiveGradients {
            records: self,
            key: private.key(),
            step: &step,
            parameters: job.model.len(),
            cores,
        };
        run_dp_sgd(job, private, steps, &mut |progress: StepProgress| {
            step.set(progress.done);
            report(progress)
        })
    }

    /// Writes a group's clipped gradient sum to `sum`. Errors that a record can cause stay in the site's log.
    fn sum(
        &mut self,
        w: &[f32],
        records: &[usize],
        seed: u64,
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<SumStatus, ObjectiveError> {
        let part = self.client.examples;
        let batch = records.iter().map(|record| part.map_or(*record, |part| part[*record])).collect();
        let begun = self.objective.begin(self.client.number, &[batch], seed);
        match begun.and_then(|()| self.objective.clipped_gradient(w, 0, bound, sum)) {
            Ok(true) => Ok(classify(sum, records.len(), bound)),
            Ok(false) => Ok(SumStatus::Failed),
            Err(ObjectiveError::Training(text) | ObjectiveError::Data(text)) => {
                tracing::warn!(text, records = records.len(), "the model failed on a group of records");
                Ok(SumStatus::Failed)
            }
            Err(other) => Err(other),
        }
    }
}

fn classify(sum: &[f32], records: usize, bound: RecordBound) -> SumStatus {
    let length = sum.iter().map(|x| f64::from(*x) * f64::from(*x)).sum::<f64>().sqrt();
    if !length.is_finite() {
        SumStatus::Failed
    } else if length > bound.norm * records as f64 * (1.0 + ROUNDING) {
        SumStatus::TooLong
    } else if length > 0.0 {
        SumStatus::Usable
    } else {
        SumStatus::Zero
    }
}

/// Returns the model's random seed for a step, below 2^52. All groups of the step share it and the model
/// combines it with each record's index, so a record's randomness does not depend on which other records were
/// sampled.
fn step_seed(key: &NoiseKey, step: u64) -> u64 {
    key.release(step).stream(SEED_STREAM, 0).next_u64() >> 12
}

/// Source of clipped gradients for the steps of one local run.
struct ObjectiveGradients<'a, 'b, O> {
    records: PrivateRecords<'a, O>,
    key: &'b NoiseKey,
    /// Number of finished steps.
    step: &'b Cell<u64>,
    parameters: usize,
    cores: ThreadLimit,
}

impl<O: Objective> ClippedGradients for ObjectiveGradients<'_, '_, O> {
    fn parameters(&self) -> usize {
        self.parameters
    }

    fn records(&self) -> usize {
        self.records.count
    }

    fn cores(&self) -> ThreadLimit {
        self.cores
    }

    fn clipped_sum(
        &mut self,
        w: &[f32],
        records: &[usize],
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, TrainError> {
        let seed = step_seed(self.key, self.step.get());
        // After `false` the caller asks for each record alone, and counts those that fail again as zero.
        Ok(match self.records.sum(w, records, seed, bound, sum)? {
            SumStatus::Usable | SumStatus::Zero => true,
            SumStatus::Failed => false,
            SumStatus::TooLong => {
                tracing::warn!(
                    records = records.len(),
                    "the model's sum exceeds the clip norm and is discarded"
                );
                false
            }
        })
    }
}

#[cfg(test)]
mod tests;
