//! The loss and accuracy of a built-in classifier.

use super::EVALUATION_BATCH;
use crate::{
    EvaluationScores, ProgressCallback, StepProgress, TrainError, black_box::query_with_retries,
    device::scores_on_device,
};
use data::Dataset;
use engine::Model;

/// Computes the loss and the number of correct predictions of `w`, one batch at a time.
///
/// # Errors
/// Fails if the model does not match the examples or `report` cancels.
pub fn scores(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
) -> Result<EvaluationScores, TrainError> {
    if let Some(scores) = scores_on_device(model, examples, w, report) {
        return scores;
    }
    let mut scores = EvaluationScores::default();
    let indices: Vec<usize> = (0..examples.len()).collect();
    for batch in indices.chunks(EVALUATION_BATCH) {
        let at = StepProgress { done: batch[0] as u64, due: examples.len() as u64 };
        let part = examples.batch(batch, None);
        let outcome = query_with_retries(model, at, report, || model.evaluate(w, &part))?;
        scores.predictions += outcome.predictions;
        scores.correct += outcome.correct;
        scores.loss_sum += outcome.loss * outcome.predictions as f64;
        let done = batch.last().map_or(0, |last| *last as u64 + 1);
        if report(StepProgress { done, due: examples.len() as u64 }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    Ok(scores)
}
