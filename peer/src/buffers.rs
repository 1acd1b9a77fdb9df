//! Supports a custom model's buffers, such as BatchNorm statistics, by appending them to the weight vector.

use algorithms::{
    evaluation::{BoundedLayout, EvaluationDetails},
    model_buffers::BUFFERS,
};
use spec::{MixingSpec, RunSpec};
use std::sync::Arc;
use training::{
    EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, ProgressCallback, Train,
    TrainError, TrainJob, forward_train,
};

/// A trainer whose model vector ends with the buffers. Optimiser steps update the weights, the forward pass
/// updates the buffers, and gossip mixes both.
pub(crate) struct BufferedTrainer {
    trainer: Box<dyn Train>,
    trained: usize,
}

impl BufferedTrainer {
    /// Wraps a trainer and appends the buffers in `opened` to its tensors. A model without buffers is not
    /// wrapped.
    pub(crate) fn wrap(trainer: Box<dyn Train>, opened: &mut InitialModel) -> Box<dyn Train> {
        if opened.buffers.is_empty() {
            return trainer;
        }
        let trained = opened.initial.len();
        opened.tensors.append(&mut opened.buffers);
        opened.initial.append(&mut opened.first_buffers);
        Box::new(Self { trainer, trained })
    }

    fn split_job(&self, job: &EvaluateJob) -> EvaluateJob {
        let (model, buffers) = split(&job.model, self.trained);
        EvaluateJob { spec: Arc::clone(&job.spec), model, buffers }
    }
}

fn split(whole: &[f32], trained: usize) -> (Arc<Vec<f32>>, Option<Arc<Vec<f32>>>) {
    let (weights, buffers) = whole.split_at(trained);
    (Arc::new(weights.to_vec()), Some(Arc::new(buffers.to_vec())))
}

/// Performs a job whose model consists of `trained` weights followed by any buffers, as do the final weights.
///
/// # Errors
/// Fails if `train` fails or returns no buffers.
pub fn train_with_buffers(
    job: &TrainJob,
    trained: usize,
    train: impl FnOnce(&TrainJob) -> Result<LocalResult, TrainError>,
) -> Result<LocalResult, TrainError> {
    if trained == job.model.len() {
        return train(job);
    }
    let (model, buffers) = split(&job.model, trained);
    let mut plan = job.plan.clone();
    let moments = plan.adam_state.iter_mut().flat_map(|adam| [&mut adam.first, &mut adam.second]);
    for vector in [&mut plan.offset, &mut plan.shift].into_iter().flatten().chain(moments) {
        if vector.len() > trained {
            *vector = Arc::new(vector[..trained].to_vec());
        }
    }
    let mut result = train(&TrainJob { model, buffers, plan, ..job.clone() })?;
    let moved = result.run.carried.remove(BUFFERS);
    let moved = moved
        .ok_or_else(|| TrainError::Training("the local run ended without the model's buffers".into()))?;
    result.run.end.extend_from_slice(&moved);
    Ok(result)
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped trainer")]
impl Train for BufferedTrainer {
    forward_train!(self => self.trainer;
        offers, begin_job, release_run, device, count_records, held_out_per_class, frozen_hashes, prepare, query_capacity, tensors,
        records_used, set_evaluated_round, columns_used, record_counts, row_tally, measure_groups, interrupt_flag, code_digest, set_base_commit,
        open, layers, take_data_failure, data_notes, training_examples,
    );

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        train_with_buffers(job, self.trained, |job| self.trainer.train(job, report))
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        Ok(self.measure(job, report)?.scores)
    }

    fn measure_in_detail(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> training::DetailedResult {
        self.trainer.measure_in_detail(&self.split_job(job), report)
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        self.trainer.measure(&self.split_job(job), report)
    }

    fn measure_bounded(
        &mut self,
        job: &EvaluateJob,
        layout: &BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        self.trainer.measure_bounded(&self.split_job(job), layout, report)
    }

    fn details(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationDetails, TrainError> {
        self.trainer.details(&self.split_job(job), report)
    }

    /// Frees the vector. Only the trainer of built-in models would keep it, and those models have no buffers.
    fn reuse(&mut self, _vector: Vec<f32>) {}
}

/// A model has running statistics that the run cannot exchange.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the model has statistics such as `{name}`, which {reason}; use GroupNorm or LayerNorm")]
pub struct UnsupportedBuffer {
    name: String,
    reason: &'static str,
}

/// Rejects a run that would leak or corrupt the model's buffers.
///
/// # Errors
/// Names the conflicting setting and the alternatives.
pub fn check_buffer_names<Shape>(
    spec: &RunSpec,
    buffers: &[(String, Shape)],
) -> Result<(), UnsupportedBuffer> {
    let Some((name, _)) = buffers.first() else { return Ok(()) };
    let reason = match &spec.privacy {
        Some(_) => "`[privacy]` neither clips nor noises",
        None if spec.mixing().as_ref().is_ok_and(MixingSpec::sends_differences) => {
            "compression can make negative"
        }
        None => return Ok(()),
    };
    Err(UnsupportedBuffer { name: name.clone(), reason })
}
