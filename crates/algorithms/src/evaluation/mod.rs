//! Model evaluation: loss, accuracy, the confusion matrix, calibration, AUC and the spread across clients.
//!
//! Everything is computed from logits and labels. Clients report additive summaries ([`EvaluationDetails`], summed in a
//! [`PooledEvaluation`]), so the coordinator gets the pooled results without any prediction leaving a client.

mod bounded_layout;
mod by_class;
mod calibration;
mod class_sums;
mod distribution;
mod formula;
mod logits;
mod metric;
mod metric_names;
mod metrics;
mod omission;
mod pooled_counts;
mod pooling;
mod regression_sums;
mod score_counts;
mod score_curves;
mod score_metric;
mod score_policy;
mod selection;
mod site_panel;
pub mod skill_sums;
mod sum_layout;
mod summary;
mod totals;
mod unscored;

pub use bounded_layout::BoundedLayout;
pub use by_class::{ClassMetrics, auc};
pub use calibration::{CalibrationEstimate, CalibrationSample, bins_for};
pub use distribution::{ClientSpread, expected_accuracies, local_accuracies};
pub use logits::assess_logits;
pub use metric::{
    ACCURACY, LOSS, METRICS_MAX, Metric, MetricError, MetricGoal, MetricTransform, NAME_MAX, TRAIN_LOSS,
    is_metric_name,
};
pub use metrics::{MetricExtras, Metrics};
pub use omission::Omission;
pub use pooling::{MetricPool, coverage};
pub use score_counts::{CALIBRATION_BINS, RESOLUTION_MAX, ScoreCounts, ScoreTask};
pub use score_curves::{CalibrationPoint, RANKED, RocCurve, ScoreCurves};
pub use score_metric::{MAIN_SCORES, ScoreMetric};
pub use selection::{BestMetric, EarlyStopping, ModelSelection, RoundScore, SelectionCriteria, is_due};
pub use site_panel::SitePanel;
pub use sum_layout::SumLayout;
pub use summary::{Coverage, EvaluationSummary, FigureKind, PooledFigure};
pub use totals::{CLASSES, ConfidenceBin, ConfusionCell, EvaluationDetails, PARTS, PooledEvaluation};
pub use unscored::{UnscoredSite, UnscoredSites};
pub use {
    class_sums::{CLASS_SUMS, PROBABILITY_SUMS, class_sums},
    pooled_counts::HeldOutPeople,
    regression_sums::RegressionSums,
    score_policy::ScorePolicy,
};

use serde::{Deserialize, Serialize};

/// A summary of a model's predictions on held-out examples.
#[derive(Debug, Clone, PartialEq)]
pub struct PredictionSummary {
    /// Number of predictions.
    pub predictions: u64,
    /// Number of correct predictions.
    pub correct: u64,
    /// Sum of the cross-entropy losses, in nats.
    pub loss_sum: f64,
    /// The confusion matrix.
    pub confusion: ConfusionMatrix,
    /// Probabilities and outcomes, for calibration.
    pub sample: CalibrationSample,
    /// The counts behind the AUROC and the other figures of a run's summary, if they were requested.
    pub scores: Option<ScoreCounts>,
}

/// A confusion matrix, stored row-major with one row per label and one column per predicted class.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfusionMatrix {
    /// Number of classes.
    pub classes: usize,
    /// `classes × classes` counts.
    pub counts: Vec<u64>,
}

impl ConfusionMatrix {
    /// Creates a matrix of zeros.
    pub fn new(classes: usize) -> Self {
        Self { classes, counts: vec![0; classes * classes] }
    }

    /// Returns the counts for one label, indexed by predicted class.
    pub fn row(&self, label: usize) -> &[u64] {
        &self.counts[label * self.classes..(label + 1) * self.classes]
    }

    /// Returns the recall of each class, or `None` for a class without examples.
    pub fn recalls(&self) -> Vec<Option<f64>> {
        let recall = |label: usize| {
            let row = self.row(label);
            let all: u64 = row.iter().sum();
            (all > 0).then(|| row[label] as f64 / all as f64)
        };
        (0..self.classes).map(recall).collect()
    }
}

impl PredictionSummary {
    /// Creates an empty summary.
    pub fn new(classes: usize, top: usize) -> Self {
        Self {
            predictions: 0,
            correct: 0,
            loss_sum: 0.0,
            confusion: ConfusionMatrix::new(classes),
            sample: CalibrationSample::new(top),
            scores: None,
        }
    }

    /// Adds a summary of the same model on other examples.
    pub fn add(&mut self, other: &Self) {
        self.predictions += other.predictions;
        self.correct += other.correct;
        self.loss_sum += other.loss_sum;
        for (count, more) in self.confusion.counts.iter_mut().zip(&other.confusion.counts) {
            *count += more;
        }
        self.sample.extend(&other.sample);
        match (&mut self.scores, &other.scores) {
            (Some(scores), Some(more)) => scores.add(more),
            (none @ None, more) => none.clone_from(more),
            (Some(_), None) => {}
        }
    }

    /// Also counts the scores of the same `logits` and `labels`, which takes several times as long as the rest.
    #[must_use]
    pub fn with_scores(mut self, logits: &[f32], labels: &[u32]) -> Self {
        self.scores = ScoreCounts::for_classes(self.confusion.classes);
        self.scores.iter_mut().for_each(|scores| scores.push_logits(logits, labels));
        self
    }

    /// Returns the figures and curves that a run reports for these rows.
    pub fn evaluation(&self) -> EvaluationSummary {
        let mut metrics = Metrics::default();
        self.scores.iter().for_each(|scores| metrics.insert_scores(MAIN_SCORES, scores.clone()));
        let totals = metrics.with_totals(self.predictions, self.correct, self.loss_sum);
        EvaluationSummary::new(&totals, |_| Coverage::new(SitePanel::from_count(0), self.predictions))
    }

    /// Returns the AUROC of each class, or nothing without [`Self::scores`] or for more than [`RANKED`] classes.
    pub fn areas(&self) -> Vec<Option<f64>> {
        self.evaluation().curves.as_ref().map_or_default(ScoreCurves::areas)
    }

    /// Returns the fraction of correct predictions, or `None` if there are no predictions.
    pub fn accuracy(&self) -> Option<f64> {
        (self.predictions > 0).then(|| self.correct as f64 / self.predictions as f64)
    }

    /// Returns the mean loss, or `None` if there are no predictions or the loss is not finite.
    pub fn loss(&self) -> Option<f64> {
        let loss = self.loss_sum / self.predictions as f64;
        (self.predictions > 0 && loss.is_finite()).then_some(loss)
    }
}
