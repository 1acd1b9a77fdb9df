//! Computes the exact statistics before noise is added. These values are never shown.
//!
//! Each statistic is a sum of per-record contributions that do not depend on other records. The privacy
//! analysis relies on this.

use super::query::{QueryModel, RecordStatistic, ReleaseQuery, ReleaseRequest, SCALE};
use crate::evaluation::classes;
use algorithms::evaluation::assess_logits;
use causes::{CommandError, FailureCode};
use data::{DataSource, Dataset, Split};
use engine::{Model, load_safetensors};
use privacy::Positive;
use spec::DataSpec;
use std::path::PathBuf;

/// Batch size for evaluating the model.
const BATCH: usize = 64;
/// Sequence length for text data if no run file specifies one.
const SEQUENCE: usize = 80;

/// Computes the exact values for a query, in its fixed-point units.
pub(super) fn exact_values(asked: &ReleaseRequest, source: &DataSource) -> Result<Vec<i64>, CommandError> {
    if asked.question != ReleaseQuery::Records && source.measures_normalisation() {
        return Err(CommandError::usage(
            "the classes and feature scaling of this data set are derived from its records, and \
             would leak information about them; expected a data set with fixed classes, or `--what records`",
        ));
    }
    let run = asked.about.as_ref().map_or_else(
        || DataSpec { sequence: SEQUENCE, ..DataSpec::default() },
        |about| about.spec.data.clone(),
    );
    let source = asked
        .about
        .as_ref()
        .map_or_else(|| Ok(source.clone()), |about| source.for_central_evaluation(&about.spec));
    let data = source
        .and_then(|source| source.load_as(&run, Split::Train))
        .map_err(|error| CommandError::new(FailureCode::Data, error))?;
    match (&asked.question, &asked.about) {
        (ReleaseQuery::Classes, _) => {
            let histogram: Vec<i64> = data.class_histogram().iter().map(|count| *count as i64).collect();
            if histogram.is_empty() {
                return Err(CommandError::usage(
                    "`--what classes`: text has no classes; use `--what records`",
                ));
            }
            Ok(histogram)
        }
        (ReleaseQuery::Quantiles { of, up_to, bins, .. }, Some(about)) => {
            let (model, w) = about.model(&data)?;
            let numbers = match of {
                RecordStatistic::GradientNorm => norms(&model, &w, &data)?,
                RecordStatistic::Loss => {
                    scores(&model, &w, &data)?.into_iter().map(|(_, loss)| loss).collect()
                }
            };
            Ok(histogram(&numbers, *up_to, *bins))
        }
        (ReleaseQuery::Metrics { up_to, .. }, Some(about)) => {
            let (model, w) = about.model(&data)?;
            Ok(sums(&scores(&model, &w, &data)?, *up_to))
        }
        _ => Ok(vec![data.len() as i64]),
    }
}

impl QueryModel {
    /// Builds the model and loads its weights.
    fn model(&self, data: &Dataset) -> Result<(Model, Vec<f32>), CommandError> {
        let model = Model::new(&self.spec.model, data.info()).map_err(CommandError::usage)?;
        let Some((path, bytes)) = &self.file else {
            let first = model.initial_weights(self.spec.seed);
            return Ok((model, first));
        };
        let wrong = |path: &PathBuf, error| {
            CommandError::new(FailureCode::Data, format!("{}: {error}", path.display()))
        };
        let w = load_safetensors(&model, bytes).map_err(|error| wrong(path, error))?;
        Ok((model, w))
    }
}

fn batches(data: &Dataset) -> impl Iterator<Item = Vec<usize>> {
    let all = data.len();
    let parts = data.len().div_ceil(BATCH);
    (0..parts).map(move |part| (part * BATCH..((part + 1) * BATCH).min(all)).collect())
}

/// Returns the gradient norm of each record.
fn norms(model: &Model, w: &[f32], data: &Dataset) -> Result<Vec<f64>, CommandError> {
    let mut all = Vec::with_capacity(data.len());
    let mut sum = vec![0.0; w.len()];
    for records in batches(data) {
        let batch = data.batch(&records, None);
        all.extend(model.clipped_gradient(w, &batch, 1.0, &mut sum).map_err(CommandError::usage)?.norms);
    }
    Ok(all)
}

/// Returns the accuracy and mean loss of each record.
fn scores(model: &Model, w: &[f32], data: &Dataset) -> Result<Vec<(f64, f64)>, CommandError> {
    let classes = classes(data.info());
    let mut all = Vec::with_capacity(data.len());
    for records in batches(data) {
        let batch = data.batch(&records, None);
        let logits = model.logits(w, &batch).map_err(CommandError::usage)?;
        let each = batch.labels.len() / batch.size.max(1);
        for (logits, labels) in logits.chunks(each * classes).zip(batch.labels.chunks(each)) {
            let seen = assess_logits(logits, labels, classes, 1);
            let predictions = seen.predictions.max(1) as f64;
            all.push((seen.correct as f64 / predictions, seen.loss_sum / predictions));
        }
    }
    Ok(all)
}

/// Returns `number / bound`, clamped to [0, 1]. Non-finite numbers map to 1.
fn share(number: f64, bound: Positive) -> f64 {
    if number.is_finite() { (number / bound.get()).clamp(0.0, 1.0) } else { 1.0 }
}

/// Counts values in equal-width bins. The last bin includes values above `up_to`.
fn histogram(numbers: &[f64], up_to: Positive, bins: u32) -> Vec<i64> {
    let mut counts = vec![0; bins as usize];
    for number in numbers {
        let bin = (share(*number, up_to) * f64::from(bins)) as usize;
        counts[bin.min(bins as usize - 1)] += 1;
    }
    counts
}

/// Returns the sums of records, correct predictions and losses, in fixed-point units.
fn sums(scores: &[(f64, f64)], up_to: Positive) -> Vec<i64> {
    let mut sums = vec![0; 3];
    let quanta = |share: f64| (share.clamp(0.0, 1.0) * SCALE as f64).round() as i64;
    for (right, loss) in scores {
        sums[0] += SCALE;
        sums[1] += quanta(*right);
        sums[2] += quanta(share(*loss, up_to));
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contribution_of_any_record_is_bounded() {
        let bound = Positive::new(2.0).unwrap();
        assert_eq!(histogram(&[0.0, 0.99, 1.0, 2.0, 9.0, f64::NAN], bound, 4), [1, 1, 1, 3]);
        let sums = sums(&[(1.0, 1.0), (0.0, f64::INFINITY), (0.5, -1.0)], bound);
        assert_eq!(sums, [3 * SCALE, SCALE + SCALE / 2, SCALE / 2 + SCALE]);
    }
}
