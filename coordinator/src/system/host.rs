//! The trait through which the coordinator opens and evaluates models. The coordinator sees a model only as a
//! flat vector, so it serves both real networks and the simulator's toy problems.

use algorithms::{
    custom::ServerStep,
    evaluation::{ACCURACY, LOSS, Metrics},
};
use proto::event::AverageMetrics;
use spec::RunSpec;
use std::sync::Arc;

/// A model's tensor layout and initial weights.
#[derive(Debug, Clone, PartialEq)]
pub struct HostedModel {
    /// Names and shapes of the tensors, in their order in the flat vector.
    pub tensors: Vec<(String, Vec<usize>)>,
    /// Initial weights.
    pub initial: Vec<f32>,
}

/// Totals over the predictions on a held-out set.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EvaluationTotals {
    /// Sum of the losses.
    pub loss_sum: f64,
    /// Number of correct predictions.
    pub correct: u64,
    /// Number of predictions.
    pub predictions: u64,
}

/// The result of a central evaluation, including the model's custom metrics.
#[derive(Debug, Clone, PartialEq)]
pub struct ModelEvaluation {
    /// Totals over all predictions.
    pub evaluation: EvaluationTotals,
    /// The model's custom metrics. Metrics named `loss` and `accuracy` take precedence over the totals.
    pub metrics: Metrics,
}

impl From<EvaluationTotals> for ModelEvaluation {
    fn from(evaluation: EvaluationTotals) -> Self {
        Self { evaluation, metrics: Metrics::default() }
    }
}

impl ModelEvaluation {
    /// Returns the mean loss and the accuracy, where available.
    pub(crate) fn scores(&self) -> AverageMetrics {
        if self.metrics.has_scores() {
            let loss = self.metrics.value(LOSS);
            let accuracy = self.metrics.value(ACCURACY);
            return AverageMetrics { eval_loss: loss, eval_accuracy: accuracy };
        }
        self.evaluation.scores()
    }
}

impl EvaluationTotals {
    /// Returns the mean loss and the accuracy. Both are absent if there were no predictions.
    pub(crate) fn scores(&self) -> AverageMetrics {
        if self.predictions == 0 {
            return AverageMetrics::default();
        }
        let predictions = self.predictions as f64;
        AverageMetrics {
            eval_loss: Some(self.loss_sum / predictions).filter(|loss| loss.is_finite()),
            eval_accuracy: Some(self.correct as f64 / predictions),
        }
    }
}

/// An error from opening or evaluating a model. The message comes from the engine or the data loader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// The model cannot be built or run.
    #[error("{0}")]
    Model(String),
    /// The held-out set cannot be read.
    #[error("{0}")]
    Data(String),
}

/// Opens and evaluates models. Called on blocking threads.
pub trait ModelHost: Send + Sync + 'static {
    /// Builds a run's model and returns its layout and initial weights.
    fn open(&self, spec: &RunSpec) -> Result<HostedModel, HostError>;

    /// Counts the parameters of a run's model without building it, so that a model that is too large is never opened.
    /// Returns `None` if the number is not known.
    fn count_parameters(&self, _spec: &RunSpec) -> Option<usize> {
        None
    }

    /// Returns whether this host has a held-out set on which to evaluate the run's model.
    fn can_evaluate(&self, _spec: &RunSpec) -> bool {
        true
    }

    /// Returns the names of the data sets that this host has.
    fn data_sets(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks that one of [`Self::data_sets`] can be read. A coordinator with a shared store calls this every few seconds.
    fn check_data_set(&self, _name: &str) -> Result<(), HostError> {
        Ok(())
    }

    /// Returns the header digest of the run's held-out set, if that has been loaded from a `csv` source.
    fn csv_header(&self, _spec: &RunSpec) -> Option<String> {
        None
    }

    /// Evaluates weights on the held-out set. Returns `None` if this host has no such set for the run's data.
    fn evaluate(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<EvaluationTotals>, HostError>;

    /// Returns the external process that computes the server step, for a custom algorithm that does not
    /// define it as a formula.
    fn server_step(&self, _spec: &RunSpec) -> Option<Arc<dyn ServerStep>> {
        None
    }

    /// Evaluates like [`Self::evaluate`], and also returns the model's custom metrics.
    fn measure(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<ModelEvaluation>, HostError> {
        Ok(self.evaluate(spec, w)?.map(ModelEvaluation::from))
    }
}

/// Returns the failure reason for a run whose custom server step has no configured process.
pub(crate) fn missing_server_step(rule: &str) -> String {
    format!(
        "the server step of `{rule}` runs in an external process; add `[algorithms.{rule}]` to the coordinator's \
         configuration"
    )
}
