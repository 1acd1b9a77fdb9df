//! Supports a custom model's buffers, such as BatchNorm statistics, by appending them to the weight vector.

use algorithms::model_buffers::BUFFERS;
use spec::{MixingSpec, RunSpec};
use std::sync::Arc;
use training::{
    EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, ProgressCallback, Train,
    TrainError, TrainJob,
};

/// A trainer whose model vector ends with the buffers. Optimiser steps update the weights, the forward pass
/// updates the buffers, and gossip mixes both.
pub(super) struct BufferedTrainer {
    trainer: Box<dyn Train>,
    trained: usize,
}

impl BufferedTrainer {
    /// Wraps a trainer and appends the buffers in `opened` to its tensors. A model without buffers is not
    /// wrapped.
    pub(super) fn wrap(trainer: Box<dyn Train>, opened: &mut InitialModel) -> Box<dyn Train> {
        if opened.buffers.is_empty() {
            return trainer;
        }
        let trained = opened.initial.len();
        opened.tensors.append(&mut opened.buffers);
        opened.initial.append(&mut opened.first_buffers);
        Box::new(Self { trainer, trained })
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

impl Train for BufferedTrainer {
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        self.trainer.prepare(spec)
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        train_with_buffers(job, self.trained, |job| self.trainer.train(job, report))
    }

    fn records_used(&self) -> Option<u64> {
        self.trainer.records_used()
    }

    fn columns_used(&mut self, spec: &RunSpec) -> Option<Vec<String>> {
        self.trainer.columns_used(spec)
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
        let (model, buffers) = split(&job.model, self.trained);
        self.trainer.measure_in_detail(&EvaluateJob { spec: Arc::clone(&job.spec), model, buffers }, report)
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        let (model, buffers) = split(&job.model, self.trained);
        self.trainer.measure(&EvaluateJob { spec: Arc::clone(&job.spec), model, buffers }, report)
    }
}

/// Rejects a run that would leak or corrupt the model's buffers.
///
/// # Errors
/// Names the conflicting setting and the alternatives.
pub fn check_buffer_names<Shape>(spec: &RunSpec, buffers: &[(String, Shape)]) -> Result<(), String> {
    let Some((name, _)) = buffers.first() else { return Ok(()) };
    let mixing = spec.mixing().ok();
    let compresses = mixing.as_ref().is_some_and(MixingSpec::sends_differences);
    let weighs = mixing.is_some_and(|mixing| mixing.config.weighted);
    let reason = match (&spec.privacy, compresses, weighs) {
        (Some(_), ..) => "`[privacy]` neither clips nor noises",
        (None, true, _) => "compression can make negative",
        // The update of a peer with many examples gets a weight above 1.
        (None, false, true) => "`weighting = \"examples\"` can make negative",
        (None, false, false) => return Ok(()),
    };
    Err(format!("the model has statistics such as `{name}`, which {reason}; use GroupNorm or LayerNorm"))
}
