//! The figures that follow from [`ScoreCounts`], with the definitions of scikit-learn.

use super::{
    CALIBRATION_BINS, ScoreCounts, ScoreTask,
    score_counts::{add_each, merge_bins},
    score_curves::{average_precision, ranking},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The name of a model's main scores. Their standard figures have no prefix.
pub const MAIN_SCORES: &str = "scores";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Formula {
    Auroc,
    AveragePrecision,
    CalibrationError,
    Brier,
    Accuracy,
    HammingDistance,
    Precision,
    Recall,
    Specificity,
    NegativePredictiveValue,
    F1,
    Jaccard,
    Mcc,
    Kappa,
}

/// How the values of the classes or labels are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Average {
    Macro,
    Micro,
    Weighted,
    None,
}

/// The definition of a figure.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ScoreMetric {
    formula: Formula,
    average: Average,
    /// The weight of recall in the F-score.
    beta: f64,
    /// Number of bins of the calibration error.
    bins: usize,
}

impl ScoreMetric {
    /// Returns the figures that scores give by default, with their names.
    pub fn standard() -> impl Iterator<Item = (&'static str, Self)> {
        let formulas = [
            ("auroc", Formula::Auroc),
            ("average_precision", Formula::AveragePrecision),
            ("f1", Formula::F1),
            ("calibration_error", Formula::CalibrationError),
            ("brier", Formula::Brier),
        ];
        formulas
            .into_iter()
            .map(|(name, formula)| (name, Self { formula, average: Average::Macro, beta: 1.0, bins: 10 }))
    }

    pub(super) fn needs_histograms(&self) -> bool {
        matches!(self.formula, Formula::Auroc | Formula::AveragePrecision)
    }

    pub(super) fn needs_calibration(&self) -> bool {
        self.needs_histograms() || self.formula == Formula::CalibrationError
    }

    pub(super) fn is_valid(&self) -> bool {
        self.beta > 0.0 && self.beta.is_finite() && CALIBRATION_BINS.is_multiple_of(self.bins)
    }

    /// Returns the value for one column, or for the sum of all. As in scikit-learn, a rate of no rows is 0.
    fn one_versus_rest(
        &self,
        task: ScoreTask,
        decisions: [f64; 4],
        bins: Option<&BTreeMap<u32, [f64; 2]>>,
    ) -> Option<f64> {
        let [tn, fp, fn_, tp] = decisions;
        let rate = |hits: f64, misses: f64| if hits > 0.0 { hits / (hits + misses) } else { 0.0 };
        let accuracy = if task == ScoreTask::Multiclass { rate(tp, fn_) } else { rate(tp + tn, fp + fn_) };
        Some(match self.formula {
            Formula::Auroc => ranking(bins?)?.auroc,
            Formula::AveragePrecision => average_precision(bins?)?,
            Formula::Accuracy => accuracy,
            Formula::HammingDistance => 1.0 - accuracy,
            Formula::Precision => rate(tp, fp),
            Formula::Recall => rate(tp, fn_),
            Formula::Specificity => rate(tn, fp),
            Formula::NegativePredictiveValue => rate(tn, fn_),
            Formula::F1 => rate((1.0 + self.beta.powi(2)) * tp, self.beta.powi(2) * fn_ + fp),
            Formula::Jaccard => rate(tp, fp + fn_),
            Formula::CalibrationError | Formula::Brier | Formula::Mcc | Formula::Kappa => return None,
        })
    }

    fn column(&self, counts: &ScoreCounts, column: usize) -> Option<f64> {
        self.one_versus_rest(counts.task, counts.decisions(column), counts.histograms.get(column))
    }

    fn value(&self, counts: &ScoreCounts) -> Option<f64> {
        let columns: Vec<[f64; 4]> = (0..counts.columns).map(|column| counts.decisions(column)).collect();
        let mut total = [0.0; 4];
        for column in &columns {
            add_each(&mut total, column);
        }
        let is_multiclass = counts.task == ScoreTask::Multiclass;
        let predictions: f64 = counts.confusion.iter().sum();
        match (self.formula, self.average) {
            (Formula::Brier, _) => Some(counts.squared_error / predictions),
            (Formula::CalibrationError, _) => {
                let bins = counts.calibration_bins(self.bins);
                let gaps: f64 = bins.iter().map(|[_, positive, expected]| (positive - expected).abs()).sum();
                Some(gaps / bins.iter().map(|[rows, ..]| rows).sum::<f64>())
            }
            (Formula::Mcc | Formula::Kappa, _) if is_multiclass => Some(self.agreement(&columns)),
            (Formula::Mcc | Formula::Kappa, _) => {
                Some(self.agreement(&[total, [total[3], total[2], total[1], total[0]]]))
            }
            (_, Average::Micro) => {
                let mut bins = BTreeMap::new();
                counts.histograms.iter().for_each(|histogram| merge_bins(&mut bins, histogram, 0));
                self.one_versus_rest(counts.task, total, Some(&bins))
            }
            (_, average) => {
                let mut sums = [0.0; 2];
                for (column, [_, fp, fn_, tp]) in columns.into_iter().enumerate() {
                    // A class that is neither present nor predicted has no value.
                    let Some(value) =
                        self.column(counts, column).filter(|_| !is_multiclass || tp + fp + fn_ > 0.0)
                    else {
                        continue;
                    };
                    let weight = if average == Average::Weighted { tp + fn_ } else { 1.0 };
                    add_each(&mut sums, &[weight * value, weight]);
                }
                Some(sums[0] / sums[1])
            }
        }
    }

    /// Returns the Matthews correlation or Cohen's kappa from the one-versus-rest counts of every class.
    fn agreement(&self, classes: &[[f64; 4]]) -> f64 {
        let mut sums = [0.0; 5];
        for &[_, fp, fn_, tp] in classes {
            let (actual, predicted) = (tp + fn_, tp + fp);
            add_each(&mut sums, &[actual, tp, actual * predicted, actual * actual, predicted * predicted]);
        }
        let [rows, correct, chance, actual, predicted] = sums;
        let square = rows * rows;
        if self.formula == Formula::Kappa {
            return (correct * rows - chance) / (square - chance);
        }
        let scale = ((square - actual) * (square - predicted)).sqrt();
        if scale > 0.0 { (correct * rows - chance) / scale } else { 0.0 }
    }
}

impl ScoreCounts {
    /// Returns the figures of the scores called `name`. A figure is `None` if it is undefined, as AUROC is for one class.
    pub fn figures(&self, name: &str) -> Vec<(String, Option<f64>)> {
        let defined = |value: Option<f64>| value.filter(|value| value.is_finite() && self.rows() > 0.0);
        match self.metric {
            Some(metric) if metric.average == Average::None && self.task != ScoreTask::Binary => (0..self
                .columns)
                .map(|column| (format!("{name}/{column}"), defined(metric.column(self, column))))
                .collect(),
            Some(metric) => vec![(name.to_owned(), defined(metric.value(self)))],
            None => {
                let prefix = if name == MAIN_SCORES { String::new() } else { format!("{name}/") };
                ScoreMetric::standard()
                    .map(|(name, metric)| (format!("{prefix}{name}"), defined(metric.value(self))))
                    .collect()
            }
        }
    }

    /// Merges the calibration sums into `bins` bins, which must divide [`CALIBRATION_BINS`].
    pub(super) fn calibration_bins(&self, bins: usize) -> Vec<[f64; 3]> {
        let merge = |parts: &[[f64; 3]]| std::array::from_fn(|at| parts.iter().map(|part| part[at]).sum());
        self.calibration.chunks(CALIBRATION_BINS / bins).map(merge).collect()
    }
}
