//! Evaluates classification and regression models on labelled examples.
//!
//! Regression metrics are mean absolute error, root mean squared error and R² (the explained fraction of the
//! variance around the run's mean). Errors are in the unit of the target column. All metrics are sums, so
//! they can be aggregated across sites.

use super::{
    EvaluationResult, ProgressCallback, StepProgress, TrainError, engine_trainer::training_error, scores,
};
use algorithms::evaluation::{LOSS, Metric, MetricTransform, Metrics};
use data::{DataInfo, Dataset, decode_target};
use engine::Model;
use spec::schema::{Schema, TargetScale};

/// Examples per forward pass. The value affects memory use but not the results.
const BATCH: usize = 128;

/// Sums of regression errors over examples, in units of the schema's standard deviation.
#[derive(Debug, Default)]
struct RegressionErrors {
    examples: usize,
    outcomes: f64,
    signed: f64,
    absolute: f64,
    squared: f64,
    /// Sum of the squared distances from the run's mean.
    spread: f64,
}

impl RegressionErrors {
    fn metrics(&self, [centre, scale]: [f64; 2], in_detail: bool) -> Metrics {
        let Self { examples, outcomes, signed, absolute, squared, spread } = *self;
        let n = examples as f64;
        let mut metrics = Metrics::default();
        let named = [
            (LOSS, Metric::new(squared, n)),
            ("mae", Metric::new(absolute * scale, n)),
            ("rmse", Metric::new(squared * scale * scale, n).with(MetricTransform::Sqrt)),
            ("r2", Metric::new(spread - squared, spread)),
        ];
        let details = [
            ("mean_error", Metric::new(signed * scale, n)),
            ("mean_outcome", Metric::new(outcomes * scale + n * centre, n)),
        ];
        for (name, metric) in named.into_iter().chain(details.into_iter().filter(|_| in_detail)) {
            // A metric has no weight without rows, and R² has none if every outcome is the mean.
            if metric.weight > 0.0 {
                metrics.insert_or_omit(name, metric);
            }
        }
        metrics
    }
}

/// Evaluates `w` on the given examples, one batch at a time.
///
/// # Errors
/// Fails if the model does not match the examples or `report` cancels.
pub fn measure(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
) -> Result<EvaluationResult, TrainError> {
    measure_errors(model, examples, w, report, false)
}

/// Like [`measure`]. `in_detail` adds the mean error and the mean outcome of a regression.
pub(crate) fn measure_errors(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: ProgressCallback<'_>,
    in_detail: bool,
) -> Result<EvaluationResult, TrainError> {
    let DataInfo::Quantity { .. } = examples.info() else {
        return scores(model, examples, w, report).map(EvaluationResult::from);
    };
    let mut errors = RegressionErrors::default();
    let indices: Vec<usize> = (0..examples.len()).collect();
    for batch in indices.chunks(BATCH) {
        let batch = examples.batch(batch, None);
        let predicted = model.logits(w, &batch).map_err(training_error)?;
        for (predicted, label) in predicted.iter().zip(&batch.labels) {
            let number = f64::from(decode_target(*label));
            let error = f64::from(*predicted) - number;
            errors.outcomes += number;
            errors.signed += error;
            errors.absolute += error.abs();
            errors.squared += error * error;
            errors.spread += number * number;
        }
        errors.examples += batch.size;
        if report(StepProgress { done: errors.examples as u64, due: examples.len() as u64 }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    let scale = examples
        .schema()
        .and_then(Schema::quantity)
        .map_or([0.0, 1.0], |TargetScale { mean, std, .. }| [mean, std]);
    Ok(errors.metrics(scale, in_detail).into())
}
