//! Stub trainers that need no data, for tests of rounds, transfers and faults in which real training would
//! only cost time. They apply the algorithm's correction terms, so client state still affects the result.

use crate::model_host::flat_tensors;
use algorithms::{
    LocalRun,
    evaluation::{Metric, Metrics},
    local::{LocalSteps, StepSettings},
    model_buffers::BUFFERS,
};
use spec::{ModelSpec, RunSpec};
use std::{convert::Infallible, sync::Arc, thread, time::Duration};
use training::{
    EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, OfferedModel,
    ProgressCallback, StepProgress, Train, TrainError, TrainJob,
};

/// Trains `flat` models: `w ← (1 − shrink) · w − lr · shift`.
#[derive(Debug, Clone, Copy)]
pub struct ShrinkTrainer {
    /// Fraction by which the weights shrink in each local run. 0 disables shrinking.
    pub shrink: f32,
    /// How long a local run takes.
    pub pause: Duration,
}

impl Default for ShrinkTrainer {
    fn default() -> Self {
        Self { shrink: 0.01, pause: Duration::ZERO }
    }
}

fn length(spec: &RunSpec) -> Result<usize, TrainError> {
    match spec.model {
        ModelSpec::Flat { parameters } => Ok(parameters),
        _ => Err(TrainError::Model("a toy trains `flat` models only".into())),
    }
}

/// Sleeps for `pause` while reporting progress, and returns early if cancelled.
fn wait(pause: Duration, report: ProgressCallback<'_>) -> Result<(), TrainError> {
    let due = pause.as_millis() as u64;
    for done in 0..due {
        if report(StepProgress { done, due }).is_break() {
            return Err(TrainError::Cancelled);
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

impl Train for ShrinkTrainer {
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        length(spec)
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        wait(self.pause, report)?;
        let shift = |at: usize| job.plan.shift.as_ref().map_or(0.0, |shift| shift[at]);
        let end = job.model.iter().enumerate().map(|(at, w)| w * (1.0 - self.shrink) - job.lr * shift(at));
        let run = LocalRun::new(Arc::clone(&job.model), end.collect(), 1, job.lr);
        Ok(LocalResult { run, examples: 10, loss: 0.5 })
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        _: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        Ok(EvaluationScores { predictions: job.model.len() as u64, correct: 1, loss_sum: 1.0 })
    }
}

/// A stub that follows the local plan step by step, as real training does. Use it for algorithms whose state
/// depends on the local steps. It minimises a quadratic around `centre`, so workers with different centres
/// drift apart.
#[derive(Debug, Clone, Copy)]
pub struct QuadraticTrainer {
    /// Approximate minimum of this worker's loss.
    pub centre: f32,
    /// How long a local run takes.
    pub pause: Duration,
}

const STEPS: u32 = 3;

impl Train for QuadraticTrainer {
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        length(spec)
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        Ok(flat_tensors(length(spec)?))
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let length = length(spec)?;
        Ok(InitialModel {
            tensors: vec![("w".to_owned(), vec![length as u64])],
            initial: vec![0.0; length],
            examples: 1,
            ..InitialModel::default()
        })
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        wait(self.pause, report)?;
        let size = StepSettings { lr: job.lr, weight_decay: 0.0, clip: None, compat: false };
        let mut local_steps = LocalSteps::new(&job.model, &job.plan, size);
        let residual = |w: &[f32], k: usize| w[k] - self.centre * (1.0 + (k % 7) as f32 * 0.1);
        let w = local_steps.weights();
        let loss =
            (0..w.len()).map(|k| 0.5 * f64::from(residual(w, k)).powi(2)).sum::<f64>() / w.len() as f64;
        for _ in 0..STEPS {
            let Ok(()) = local_steps.step(|w, gradient| {
                for (k, g) in gradient.iter_mut().enumerate() {
                    *g = residual(w, k);
                }
                Ok::<_, Infallible>(())
            });
        }
        let run = LocalRun { start_loss: job.plan.start_loss.then_some(loss), ..local_steps.finish() };
        Ok(LocalResult { run, examples: 10, loss })
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        _: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        Ok(EvaluationScores { predictions: job.model.len() as u64, correct: 1, loss_sum: 1.0 })
    }
}

/// A stub with a custom model: two tensors and a BatchNorm mean. A local run halves the weights and adds one
/// to the mean. Evaluation reports the mean's first element as the loss.
#[derive(Debug, Clone, Copy)]
pub struct CustomModelTrainer {
    /// Name of the model.
    pub model: &'static str,
    /// The operations that it supports.
    pub can: &'static [&'static str],
    /// Initial value of each weight.
    pub first: f32,
    /// Whether building the model fails.
    pub is_broken: bool,
}

impl CustomModelTrainer {
    /// Creates a model that supports gradients and evaluation.
    pub fn new(model: &'static str, first: f32) -> Self {
        Self { model, can: &["gradient", "evaluate"], first, is_broken: false }
    }

    /// Names and shapes of its tensors.
    pub fn tensors() -> Vec<(String, Vec<usize>)> {
        vec![("fc.weight".to_owned(), vec![2, 3]), ("fc.bias".to_owned(), vec![2])]
    }

    fn check(&self, spec: &RunSpec) -> Result<(), TrainError> {
        match spec.external() {
            Some(model) if model.name == self.model => Ok(()),
            _ => Err(TrainError::Model(format!("this toy trains `{}` only", self.model))),
        }
    }
}

impl Train for CustomModelTrainer {
    fn offers(&self) -> Vec<OfferedModel> {
        let can = self.can.iter().map(|can| (*can).to_owned()).collect();
        vec![OfferedModel { name: self.model.to_owned(), can }]
    }

    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        self.check(spec)?;
        Ok(8)
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        self.check(spec)?;
        Ok(Self::tensors())
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        self.check(spec)?;
        if self.is_broken {
            return Err(TrainError::Model("no such width".into()));
        }
        let extents = |shape: Vec<usize>| shape.into_iter().map(|extent| extent as u64).collect();
        Ok(InitialModel {
            tensors: Self::tensors().into_iter().map(|(name, shape)| (name, extents(shape))).collect(),
            initial: vec![self.first; 8],
            examples: 10,
            buffers: vec![("bn.mean".to_owned(), vec![2])],
            first_buffers: vec![0.5, 1.5],
            frozen: vec![("base".to_owned(), "0a".to_owned())],
        })
    }

    fn train(&mut self, job: &TrainJob, _: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.check(&job.spec)?;
        let end = job.model.iter().map(|w| w * 0.5).collect();
        let mut run = LocalRun::new(Arc::clone(&job.model), end, 1, job.lr);
        if let Some(buffers) = &job.buffers {
            let moved = buffers.iter().map(|x| x + 1.0).collect();
            run.carried.insert(BUFFERS.to_owned(), Arc::new(moved));
        }
        Ok(LocalResult { run, examples: 10, loss: 0.5 })
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        _: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        self.check(&job.spec)?;
        let loss = job.buffers.as_ref().map_or(0.5, |buffers| f64::from(buffers[0]));
        Ok(EvaluationScores { predictions: 4, correct: 3, loss_sum: 4.0 * loss })
    }

    /// Adds the metric `distance`, the mean absolute difference between the weights and 1.
    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        let scores = self.evaluate(job, report)?;
        let distance: f64 = job.model.iter().map(|w| (f64::from(*w) - 1.0).abs()).sum();
        let mut metrics = Metrics::default();
        metrics.insert("distance", Metric::new(distance, job.model.len() as f64)).expect("a possible metric");
        Ok(EvaluationResult { scores, metrics })
    }
}
