//! How good a model is, beyond one number: loss and hits, which classes are taken for which, whether its
//! probabilities can be believed, and how the clients fare that it was made for.
//!
//! All of it comes from logits and labels; what clients tell of it adds up ([`Details`], [`Tally`]), so that
//! a federation knows it without a prediction leaving a client.

mod by_class;
mod calibration;
mod distribution;
mod logits;
mod metric;
mod ranking;
mod selection;
mod tally;

#[allow(deprecated, reason = "programs that use it")]
pub use crate::renamed::{Part, read};
pub use by_class::{ByClass, auc};
pub use calibration::{Calibration, Sample, bins_for};
pub use distribution::{Spread, expected_accuracies, own_accuracies};
pub use logits::assess_logits;
pub use metric::{
    ACCURACY, Function, Goal, LOSS, METRICS_MAX, Metric, MetricError, Metrics, NAME_MAX, TRAIN_LOSS,
    is_metric_name,
};
pub use ranking::{RANKED, Ranking, SCORES, ScorePart};
pub use selection::{Criteria, Criterion, Patience, Scored, Selection, is_due};
pub use tally::{CLASSES, Cell, ConfidenceBin, Details, PARTS, Tally};

use serde::{Deserialize, Serialize};

/// Predictions of a model on held-out examples, summed up.
#[derive(Debug, Clone, PartialEq)]
pub struct Assessment {
    /// Predictions made.
    pub predictions: u64,
    /// Right ones.
    pub correct: u64,
    /// Sum of the cross-entropies, natural logarithm.
    pub loss_sum: f64,
    /// Counts of (label, prediction).
    pub confusion: Confusion,
    /// Probabilities and outcomes, for calibration.
    pub sample: Sample,
    /// Scores of each class, for the areas under the ROC curves.
    pub ranking: Ranking,
}

/// Counts of (label, prediction), row-major by label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confusion {
    /// Number of classes.
    pub classes: usize,
    /// `classes × classes` counts.
    pub counts: Vec<u64>,
}

impl Confusion {
    /// No prediction yet.
    pub fn new(classes: usize) -> Self {
        Self { classes, counts: vec![0; classes * classes] }
    }

    /// The counts of one label, by prediction.
    pub fn row(&self, label: usize) -> &[u64] {
        &self.counts[label * self.classes..(label + 1) * self.classes]
    }

    /// Share of right predictions of each class; `None` where no example has that label.
    pub fn recalls(&self) -> Vec<Option<f64>> {
        let recall = |label: usize| {
            let row = self.row(label);
            let all: u64 = row.iter().sum();
            (all > 0).then(|| row[label] as f64 / all as f64)
        };
        (0..self.classes).map(recall).collect()
    }
}

impl Assessment {
    /// An assessment without a prediction.
    pub fn new(classes: usize, top: usize) -> Self {
        Self {
            predictions: 0,
            correct: 0,
            loss_sum: 0.0,
            confusion: Confusion::new(classes),
            sample: Sample::new(top),
            ranking: Ranking::new(classes),
        }
    }

    /// Takes in what was seen of the same model elsewhere.
    pub fn add(&mut self, other: &Self) {
        self.predictions += other.predictions;
        self.correct += other.correct;
        self.loss_sum += other.loss_sum;
        for (count, more) in self.confusion.counts.iter_mut().zip(&other.confusion.counts) {
            *count += more;
        }
        self.sample.extend(&other.sample);
        self.ranking.add(&other.ranking);
    }

    /// Share of right predictions; `None` without any.
    pub fn accuracy(&self) -> Option<f64> {
        (self.predictions > 0).then(|| self.correct as f64 / self.predictions as f64)
    }

    /// Mean loss; `None` without a prediction, or where it is not finite.
    pub fn loss(&self) -> Option<f64> {
        let loss = self.loss_sum / self.predictions as f64;
        (self.predictions > 0 && loss.is_finite()).then_some(loss)
    }
}
