//! Computes confusion and calibration statistics on a worker's held-out examples, as sums.

use super::{EvaluationResult, ProgressCallback, StepProgress, TrainError, black_box::query_with_retries};
use algorithms::evaluation::{EvaluationDetails, MAIN_SCORES, PredictionSummary, ScoreCounts, assess_logits};
use data::{DataInfo, Dataset};
use engine::Model;

/// The outcome of an evaluation with `evaluation.details`.
pub type DetailedResult = Result<(EvaluationResult, EvaluationDetails), TrainError>;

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
    Ok(count_scores(model, examples, w, report)?.0)
}

/// Combines [`crate::measure`] and [`details`], and adds a classifier's scores to the metrics.
///
/// # Errors
/// Same as [`details`].
pub fn measure_in_detail(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
) -> DetailedResult {
    let mut result = crate::regression_metrics::measure_errors(model, examples, w, report, true)?;
    let (details, counts) = count_scores(model, examples, w, report)?;
    if let Some(counts) = counts.filter(|_| !examples.is_empty()) {
        result.metrics.insert_scores(MAIN_SCORES, counts);
    }
    Ok((result, details))
}

fn count_scores(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
) -> Result<(EvaluationDetails, Option<ScoreCounts>), TrainError> {
    let classes = match examples.info() {
        DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } => *classes,
        DataInfo::Text { vocabulary, .. } => *vocabulary,
        // Regression has no classes to confuse.
        DataInfo::Quantity { .. } => return Ok(Default::default()),
    };
    let mut seen = PredictionSummary::new(classes, 1);
    let mut counts = ScoreCounts::for_classes(classes);
    let indices: Vec<usize> = (0..examples.len()).collect();
    for batch in indices.chunks(BATCH) {
        let done = batch.last().map_or(0, |last| *last as u64 + 1);
        let batch = examples.batch(batch, None);
        let at = StepProgress { done, due: examples.len() as u64 };
        let logits = query_with_retries(model, at, report, || model.logits(w, &batch))?;
        seen.add(&assess_logits(&logits, &batch.labels, classes, 1));
        if let Some(counts) = &mut counts {
            counts.push_logits(&logits, &batch.labels);
        }
        if report(at).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    Ok((EvaluationDetails::from_summary(&seen), counts))
}
