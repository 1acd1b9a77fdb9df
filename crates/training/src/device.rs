//! Local training on a GPU. Batches are sampled as on the CPU, and all steps then run on the device.

use super::{
    EvaluationScores, LocalResult, ProgressCallback, StepProgress, TrainError,
    engine_trainer::{TrainingLoop, step_size, training_error},
};
use data::Dataset;
use engine::{
    Model,
    cuda::{BatchSchedule, DeviceError, DeviceJob, DeviceSelection, Placement, Precision},
};
use spec::{RunSpec, plan::Noise};
use std::ops::ControlFlow;

/// The CPU, as a run's summary names it. The kinds of device have PyTorch's names.
pub const CPU: &str = "cpu";
/// An NVIDIA GPU.
pub const CUDA: &str = "cuda";
/// All kinds. No other text of a model's process is passed on.
pub(crate) const DEVICE_KINDS: [&str; 4] = [CPU, CUDA, "mps", "xpu"];

/// Returns the kind of device on which a built-in model trains. DP-SGD clips each example on the CPU.
pub fn built_in_device(model: &Model, spec: &RunSpec) -> &'static str {
    if model.device().is_some() && spec.pipeline().noise() != Some(Noise::Records) { CUDA } else { CPU }
}

/// A trainer's device. The GPU is opened when the first model is built, so a worker that never trains does
/// not need one.
#[derive(Debug)]
pub(super) enum TrainerDevice {
    Chosen(DeviceSelection, Precision),
    Open(Placement),
}

impl TrainerDevice {
    /// Opens the device, or returns it if it is already open.
    ///
    /// # Errors
    /// Fails if the requested GPU cannot be used.
    pub(super) fn open(&mut self) -> Result<Placement, DeviceError> {
        let placement = match self {
            Self::Chosen(choice, precision) => Placement::open(*choice, *precision)?,
            Self::Open(placement) => return Ok(placement.clone()),
        };
        *self = Self::Open(placement.clone());
        Ok(placement)
    }
}

impl TrainingLoop<'_> {
    /// Runs `due` steps on the model's GPU.
    pub(super) fn run_on_device(
        &self,
        due: u32,
        report: ProgressCallback<'_>,
    ) -> Result<LocalResult, TrainError> {
        let batch = self.job.spec.batch(self.job.round);
        if self.job.spec.local.accumulate > 1 {
            tracing::info!(
                "`local.accumulate`: ignored on a GPU, which computes each mini-batch in one pass"
            );
        }
        let mut batches = BatchSchedule::default();
        let mut left = due as usize;
        for epoch in 0.. {
            let mut augment = self.augment(epoch);
            let order = self.order(epoch);
            let taken = order.chunks(batch).take(left);
            left -= taken.len();
            taken.for_each(|batch| batches.push(self.examples, batch, augment.as_mut()));
            if left == 0 {
                break;
            }
        }
        let job = DeviceJob {
            examples: self.examples,
            model: &self.job.model,
            plan: &self.job.plan,
            size: step_size(self.job),
            batches,
            eager: false,
        };
        let mut report_step = |done: usize| report(StepProgress { done: done as u64, due: due.into() });
        let Some(run) = self.model.run_on_device(&job, &mut report_step) else {
            return Err(TrainError::Training("the model is not on a GPU".into()));
        };
        let (run, losses) = run.map_err(training_error)?.ok_or(TrainError::Cancelled)?;
        match losses.iter().position(|loss| !loss.is_finite()) {
            Some(step) => Err(self.diverged("the loss", step as u32 + 1)),
            None => self.finished(run, losses.iter().sum::<f64>() / f64::from(due)),
        }
    }
}

/// Evaluates `w` on the GPU. Returns `None` if the model is not on a GPU.
pub(super) fn scores_on_device(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
) -> Option<Result<EvaluationScores, TrainError>> {
    let due = examples.len() as u64;
    let mut report_step = |done: usize| report(StepProgress { done: done as u64, due });
    let found = model.scores_on_device(w, examples, &mut report_step)?;
    Some(found.map_err(training_error).and_then(|outcome| {
        let outcome = outcome.ok_or(TrainError::Cancelled)?;
        Ok(EvaluationScores {
            predictions: outcome.predictions,
            correct: outcome.correct,
            loss_sum: outcome.loss * outcome.predictions as f64,
        })
    }))
}
