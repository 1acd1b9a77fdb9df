//! ROC and calibration curves from pooled counts. The 95 % intervals treat rows as independent.

use super::{ConfusionMatrix, ScoreCounts, ScoreTask};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most classes that have curves and a confusion matrix.
pub const RANKED: usize = 20;

/// The 97.5 % quantile of the standard normal distribution.
const Z: f64 = 1.959_963_984_540_054;
/// A stored ROC curve gets a new point when its two rates have together grown by this much.
const ROC_STEP: f64 = 0.02;

/// The curves of one output of a classifier.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScoreCurves {
    /// A figure that comes from the same rows, and whose coverage therefore applies.
    pub figure: String,
    /// What the classifier predicts.
    pub task: ScoreTask,
    /// One-versus-rest curves of the first [`RANKED`] classes that have positive and negative rows.
    pub roc: Vec<RocCurve>,
    /// The non-empty tenths of the probability range. Those with fewer than 5 rows are merged with a neighbour.
    pub calibration: Vec<CalibrationPoint>,
    /// The confusion matrix, for at most [`RANKED`] classes.
    pub confusion: Option<ConfusionMatrix>,
    /// Without histograms, the AUROC that the two classes' mean probabilities would give if both were normally
    /// distributed. It serves only to tell a model from a constant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub implied_auroc: Option<f64>,
}

/// The ROC curve of one class.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RocCurve {
    /// Index of the class or label.
    pub class: usize,
    /// Number of rows of the class.
    pub positives: f64,
    /// Number of other rows.
    pub negatives: f64,
    /// Area under the curve.
    pub auroc: f64,
    /// Interval of `auroc`, by the method of `DeLong` et al. (1988). It needs two rows of each kind.
    pub interval: Option<[f64; 2]>,
    /// The most that `auroc` could change if the scores that share a bin were not ties.
    pub tie_margin: f64,
    /// `[false positive rate, true positive rate, low, high]`, with the Wilson interval of the true positive rate at that
    /// threshold.
    pub points: Vec<[f64; 4]>,
}

/// The rows whose predicted probability falls in one bin.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CalibrationPoint {
    /// Number of rows.
    pub rows: f64,
    /// Mean predicted probability.
    pub predicted: f64,
    /// Fraction of positive rows.
    pub observed: f64,
    /// Wilson interval of `observed`.
    pub interval: [f64; 2],
}

impl RocCurve {
    /// Returns the curve of one of [`ScoreCounts::histograms`], or `None` unless it has positive and negative rows.
    pub fn from_histogram(bins: &BTreeMap<u32, [f64; 2]>) -> Option<Self> {
        ranking(bins)
    }
}

impl CalibrationPoint {
    /// Takes the rows, the positive rows and the sum of the probabilities. Returns `None` without rows.
    pub fn from_sums([rows, positive, expected]: [f64; 3]) -> Option<Self> {
        let observed = (positive / rows).min(1.0);
        let predicted = (expected / rows).min(1.0);
        (rows > 0.0).then(|| Self { rows, predicted, observed, interval: wilson(observed, rows) })
    }
}

impl ScoreCurves {
    pub(super) fn new(figure: String, counts: &ScoreCounts) -> Self {
        let classes = (usize::from(counts.task == ScoreTask::Binary)..).zip(&counts.histograms);
        Self {
            figure,
            task: counts.task,
            roc: classes
                .filter_map(|(class, bins)| Some(RocCurve { class, ..ranking(bins)? }))
                .take(RANKED)
                .collect(),
            calibration: merge_small_bins(counts.calibration_bins(10))
                .into_iter()
                .filter_map(CalibrationPoint::from_sums)
                .collect(),
            confusion: counts.confusion_matrix().filter(|matrix| matrix.classes <= RANKED),
            implied_auroc: None,
        }
    }

    /// Returns the AUROC of each class of the confusion matrix.
    pub fn areas(&self) -> Vec<Option<f64>> {
        let area =
            |class| self.roc.iter().find(|curve| curve.class == class || self.task == ScoreTask::Binary);
        (0..self.confusion.as_ref().map_or(0, |matrix| matrix.classes))
            .map(|class| Some(area(class)?.auroc))
            .collect()
    }
}

/// Merges neighbouring bins until each has enough rows. A report is shared, and a smaller bin would show single outcomes.
fn merge_small_bins(bins: Vec<[f64; 3]>) -> Vec<[f64; 3]> {
    const MIN_ROWS: f64 = 5.0;
    let add =
        |sums: &mut [f64; 3], more: [f64; 3]| sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
    let mut merged: Vec<[f64; 3]> = Vec::new();
    for bin in bins {
        match merged.last_mut() {
            Some(last) if last[0] < MIN_ROWS => add(last, bin),
            _ => merged.push(bin),
        }
    }
    if let (Some(small), Some(last)) = (merged.pop_if(|last| last[0] < MIN_ROWS), merged.last_mut()) {
        add(last, small);
    }
    merged
}

/// Returns the ROC curve of a histogram, or `None` unless it has positive and negative rows.
pub(super) fn ranking(bins: &BTreeMap<u32, [f64; 2]>) -> Option<RocCurve> {
    let [positives, negatives] = [0, 1].map(|kind| bins.values().map(|counts| counts[kind]).sum::<f64>());
    if positives <= 0.0 || negatives <= 0.0 {
        return None;
    }
    let point = |false_rate: f64, true_rate: f64| {
        let [low, high] = wilson(true_rate.min(1.0), positives);
        [false_rate, true_rate, low, high].map(|value| (value * 1e4).round() / 1e4)
    };
    let mut points = vec![point(0.0, 0.0)];
    let [mut true_rate, mut false_rate, mut drawn, mut auroc, mut tie_margin] = [0.0; 5];
    // For positive and negative rows, the mean square of the share of the other kind that a row is ranked correctly against.
    let mut squares = [0.0; 2];
    for [positive, negative] in bins.values().rev() {
        let (rise, run) = (positive / positives, negative / negatives);
        auroc += run * (true_rate + rise / 2.0);
        tie_margin += rise * run / 2.0;
        squares[0] += rise * (1.0 - false_rate - run / 2.0).powi(2);
        squares[1] += run * (true_rate + rise / 2.0).powi(2);
        if true_rate + rise + false_rate + run - drawn > ROC_STEP {
            points.push(point(false_rate, true_rate));
            drawn = true_rate + false_rate;
        }
        true_rate += rise;
        false_rate += run;
    }
    points.push(point(1.0, 1.0));
    points.dedup();
    let auroc = f64::min(auroc, 1.0);
    let interval = (positives >= 2.0 && negatives >= 2.0).then(|| {
        let variance = (squares[0] - auroc * auroc) / (positives - 1.0)
            + (squares[1] - auroc * auroc) / (negatives - 1.0);
        [-Z, Z].map(|z| (auroc + z * variance.max(0.0).sqrt()).clamp(0.0, 1.0))
    });
    Some(RocCurve { class: 0, positives, negatives, auroc, interval, tie_margin, points })
}

/// Returns the mean of the precision at each positive row's score, or `None` without positive rows.
pub(super) fn average_precision(bins: &BTreeMap<u32, [f64; 2]>) -> Option<f64> {
    let [mut found, mut rows, mut sum] = [0.0; 3];
    for &[positive, negative] in bins.values().rev() {
        found += positive;
        rows += positive + negative;
        if positive > 0.0 {
            sum += positive * found / rows;
        }
    }
    (found > 0.0).then(|| sum / found)
}

fn wilson(share: f64, rows: f64) -> [f64; 2] {
    let spread = (share * (1.0 - share) * rows + Z * Z / 4.0).sqrt();
    [-Z, Z].map(|z| ((share * rows + Z * Z / 2.0 + z * spread) / (rows + Z * Z)).clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::merge_small_bins;

    #[test]
    fn no_calibration_bin_has_fewer_than_five_rows() {
        let merged = |rows: &[f64]| merge_small_bins(rows.iter().map(|rows| [*rows; 3]).collect());
        assert_eq!(
            merged(&[1.0, 0.0, 30.0, 5.0, 2.0, 3.0, 8.0, 0.0, 2.0]),
            [31.0, 5.0, 5.0, 10.0].map(|rows| [rows; 3])
        );
        assert!(merged(&[2.0, 2.0]).is_empty());
    }
}
