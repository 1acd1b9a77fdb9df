//! The coordinator's needs of a training engine, as a trait: it knows models as flat vectors only, so that the
//! same coordinator serves real networks and the simulator's toy problems.

use algorithms::{
    evaluation::{ACCURACY, LOSS, Metrics},
    own::ServerStep,
};
use proto::{event::AverageMetrics, spec::RunSpec};
use std::sync::Arc;

/// A model as the coordinator sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct HostedModel {
    /// Names and shapes of the tensors, in their order in the flat vector.
    pub tensors: Vec<(String, Vec<usize>)>,
    /// Initial weights.
    pub initial: Vec<f32>,
}

/// Sums over held-out predictions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Evaluation {
    /// Sum of the losses.
    pub loss_sum: f64,
    /// Right predictions.
    pub correct: u64,
    /// Predictions made.
    pub predictions: u64,
}

/// Evaluation of a model by a host, with the metrics that the model names.
#[derive(Debug, Clone, PartialEq)]
pub struct Measured {
    /// Sums over predictions.
    pub evaluation: Evaluation,
    /// Metrics that the model names itself; `loss` and `accuracy` among them outrank the sums.
    pub metrics: Metrics,
}

impl From<Evaluation> for Measured {
    fn from(evaluation: Evaluation) -> Self {
        Self { evaluation, metrics: Metrics::default() }
    }
}

impl Measured {
    /// Mean loss and accuracy, as far as they are measured.
    pub(crate) fn scores(&self) -> AverageMetrics {
        if self.metrics.has_scores() {
            let loss = self.metrics.value(LOSS);
            let accuracy = self.metrics.value(ACCURACY);
            return AverageMetrics { eval_loss: loss, eval_accuracy: accuracy };
        }
        self.evaluation.scores()
    }
}

impl Evaluation {
    /// Mean loss and accuracy, of a prediction at least.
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

/// Why a host cannot open or evaluate a model. The texts are the engine's and the loaders' own.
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
    /// The model of a run with its initial weights, or why it cannot be built.
    fn open(&self, spec: &RunSpec) -> Result<HostedModel, HostError>;

    /// Whether there is a held-out set for the run's data here, on which its model can be evaluated.
    fn can_evaluate(&self, _spec: &RunSpec) -> bool {
        true
    }

    /// Evaluates weights on the held-out set; `None` when there is none for the run's data here.
    fn evaluate(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<Evaluation>, HostError>;

    /// Somebody who computes the server step of the run's algorithm, if no formula says it.
    fn server_step(&self, _spec: &RunSpec) -> Option<Arc<dyn ServerStep>> {
        None
    }

    /// Evaluates as [`Self::evaluate`] does, with metrics that the model names itself.
    fn measure(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<Measured>, HostError> {
        Ok(self.evaluate(spec, w)?.map(Measured::from))
    }
}

/// Reason of a run that cannot go on because nobody computes its server step.
pub(crate) fn missing_server_step(rule: &str) -> String {
    format!(
        "no formula says the server step of `{rule}`; its process is named by `[rules.{rule}]` in the coordinator's \
         configuration"
    )
}
