//! The best round of a run, as reported in metrics records and events.

use super::{RoundMetrics, RunEvent};
use algorithms::evaluation::{ACCURACY, BestMetric, LOSS, RoundScore, TRAIN_LOSS};
use serde::{Deserialize, Serialize};
use spec::EvaluationSpec;

/// The best evaluated round so far.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BestRound {
    /// Zero-based round number.
    pub round: u64,
    /// Name of the metric used to rank rounds.
    pub metric: String,
    /// Value of the metric for the round's model.
    pub value: f64,
}

impl BestRound {
    /// Creates the record of a round selected by `criterion`.
    pub fn new(criterion: &BestMetric, found: RoundScore) -> Self {
        Self { round: found.round, metric: criterion.metric.clone(), value: found.value }
    }
}

impl RoundMetrics {
    /// Returns the value of the metric named by the run file's `best`. It comes from federated evaluation if
    /// the run uses it, and otherwise from the coordinator's evaluation. Returns `None` if the round was not
    /// evaluated or `best` is not set.
    pub fn selection_metric(&self, evaluation: &EvaluationSpec) -> Option<f64> {
        evaluation.best.as_ref()?.find(|name| match (name, evaluation.federated) {
            (TRAIN_LOSS, _) => self.train_loss,
            (LOSS, true) => self.federated_loss,
            (LOSS, false) => self.eval_loss,
            (ACCURACY, true) => self.federated_accuracy,
            (ACCURACY, false) => self.eval_accuracy,
            (name, _) => self.eval_metrics.get(name).copied(),
        })
    }

    /// Returns a warning event if this is the first evaluation and it lacks the metric named by `best`.
    /// Either the name is misspelt or the model does not report that metric.
    pub fn missing_metric_event(&self, evaluation: &EvaluationSpec) -> Option<RunEvent> {
        self.missing_metric(evaluation).filter(|_| self.round < evaluation.every)
    }

    /// Returns a warning event if this round has metrics, but not the one named by `best`.
    pub fn missing_metric(&self, evaluation: &EvaluationSpec) -> Option<RunEvent> {
        let metric = &evaluation.best.as_ref()?.metric;
        let usual = if evaluation.federated {
            [(LOSS, self.federated_loss), (ACCURACY, self.federated_accuracy)]
        } else {
            [(LOSS, self.eval_loss), (ACCURACY, self.eval_accuracy)]
        };
        let usual = usual.into_iter().filter_map(|(name, value)| value.map(|_| name.to_owned()));
        let measured: Vec<String> = usual.chain(self.eval_metrics.keys().cloned()).collect();
        let is_missing =
            metric != TRAIN_LOSS && !measured.is_empty() && self.selection_metric(evaluation).is_none();
        is_missing.then(|| RunEvent::MetricMissing { round: self.round, metric: metric.clone(), measured })
    }
}
