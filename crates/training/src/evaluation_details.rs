//! Computes confusion and calibration statistics on a worker's held-out examples, as sums.

use super::{ProgressCallback, StepProgress, TrainError, black_box::query_with_retries};
use algorithms::evaluation::{EvaluationDetails, PredictionSummary, assess_logits};
use data::{DataInfo, Dataset};
use engine::Model;

/// Examples per forward pass. The value affects memory use but not the results.
const BATCH: usize = 128;

/// Computes confusion and calibration statistics for the weights `w`, one batch at a time.
///
/// # Errors
/// Fails if the model does not match the examples or `report` cancels.
pub fn details(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
) -> Result<EvaluationDetails, TrainError> {
    let classes = match examples.info() {
        DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } => *classes,
        DataInfo::Text { vocabulary, .. } => *vocabulary,
        // Regression has no classes to confuse.
        DataInfo::Quantity { .. } => return Ok(EvaluationDetails::default()),
    };
    let mut seen = PredictionSummary::new(classes, 1);
    let indices: Vec<usize> = (0..examples.len()).collect();
    for batch in indices.chunks(BATCH) {
        let done = batch.last().map_or(0, |last| *last as u64 + 1);
        let batch = examples.batch(batch, None);
        let at = StepProgress { done, due: examples.len() as u64 };
        let logits = query_with_retries(model, at, report, || model.logits(w, &batch))?;
        seen.add(&assess_logits(&logits, &batch.labels, classes, 1));
        if report(at).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    Ok(EvaluationDetails::from_summary(&seen))
}
