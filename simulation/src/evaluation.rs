//! Evaluates a model on held-out examples for [`algorithms::evaluation`]. Batch results are summed in order,
//! so they do not depend on the number of threads.

pub use algorithms::evaluation::{
    CalibrationEstimate, CalibrationSample, ClassMetrics, ClientSpread, ConfusionMatrix, PredictionSummary,
    assess_logits, auc, bins_for, expected_accuracies, local_accuracies,
};

use crate::parallel::parallel_map;
use data::{DataInfo, Dataset};
use engine::{EngineError, Model};

/// Evaluation batch size. It affects memory use but not results.
const BATCH: usize = 256;

/// Returns the number of classes: the vocabulary size for text, and 0 for regression.
pub fn classes(info: &DataInfo) -> usize {
    match info {
        DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } => *classes,
        DataInfo::Text { vocabulary, .. } => *vocabulary,
        DataInfo::Quantity { .. } => 0,
    }
}

/// Evaluates a classifier on a data set, using up to `threads` threads.
///
/// Calibration is measured for the `top` most likely classes. `with_scores` adds the counts behind the AUROC. For
/// regression models, use [`training::measure`].
///
/// # Errors
/// Fails if the model does not match the data.
pub fn assess(
    model: &Model,
    w: &[f32],
    data: &Dataset,
    top: usize,
    with_scores: bool,
    threads: usize,
) -> Result<PredictionSummary, EngineError> {
    let classes = classes(data.info());
    let top = top.clamp(1, classes.max(1));
    let with_scores = with_scores && !matches!(data.info(), DataInfo::Text { .. });
    let batches = data.len().div_ceil(BATCH);
    let on_device = model.logits_on_device(w, data).transpose()?;
    let part = |index: usize| {
        let indices: Vec<usize> = (index * BATCH..((index + 1) * BATCH).min(data.len())).collect();
        let batch = data.batch(&indices, None);
        let assess = |logits: &[f32]| {
            let found = assess_logits(logits, &batch.labels, classes, top);
            if with_scores { found.with_scores(logits, &batch.labels) } else { found }
        };
        if let Some(all) = &on_device {
            let each = all.len() / data.len();
            let logits = &all[indices[0] * each..(indices[0] + indices.len()) * each];
            return Ok(assess(logits));
        }
        let logits = model.logits(w, &batch)?;
        Ok::<_, EngineError>(assess(&logits))
    };
    let mut whole = PredictionSummary::new(classes, top);
    for part in parallel_map(threads, batches, part) {
        whole.add(&part?);
    }
    Ok(whole)
}
