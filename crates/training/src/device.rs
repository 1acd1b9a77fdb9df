//! The local run on a GPU: batches are drawn as on the CPU, then all steps are done there.

use super::{
    LocalResult, Progress, Report, Scores, TrainError,
    local::{Loop, step_size, training},
};
use data::Dataset;
use engine::Model;
use engine::cuda::{Batches, Choice, DeviceError, DeviceJob, Placement, Precision};
use std::ops::ControlFlow;

/// Device of a trainer. A GPU is opened when the first model is built: a worker that only ever answers
/// questions needs none.
#[derive(Debug)]
pub(super) enum TrainerDevice {
    Chosen(Choice, Precision),
    Open(Placement),
}

impl TrainerDevice {
    /// # Errors
    /// Why the GPU that was asked for cannot be used.
    pub(super) fn open(&mut self) -> Result<Placement, DeviceError> {
        let placement = match self {
            Self::Chosen(choice, precision) => Placement::open(*choice, *precision)?,
            Self::Open(placement) => return Ok(placement.clone()),
        };
        *self = Self::Open(placement.clone());
        Ok(placement)
    }
}

impl Loop<'_> {
    /// `due` steps on the model's GPU.
    pub(super) fn run_on_device(&self, due: u32, report: Report<'_>) -> Result<LocalResult, TrainError> {
        let batch = self.job.spec.batch(self.job.round);
        if self.job.spec.local.accumulate > 1 {
            tracing::info!("`local.accumulate`: a GPU computes each mini-batch whole");
        }
        let mut batches = Batches::default();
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
        let mut told = |done: usize| report(Progress { done: done as u64, due: due.into() });
        let Some(run) = self.model.run_on_device(&job, &mut told) else {
            return Err(TrainError::Training("the model is not on a GPU".into()));
        };
        let (run, losses) = run.map_err(training)?.ok_or(TrainError::Cancelled)?;
        match losses.iter().position(|loss| !loss.is_finite()) {
            Some(step) => Err(self.diverged("the loss", step as u32 + 1)),
            None => self.finished(run, losses.iter().sum::<f64>() / f64::from(due)),
        }
    }
}

/// Loss and hits of `w` on the given examples, if the model is on a GPU.
pub(super) fn scores_on_device(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: &mut dyn FnMut(Progress) -> ControlFlow<()>,
) -> Option<Result<Scores, TrainError>> {
    let due = examples.len() as u64;
    let mut told = |done: usize| report(Progress { done: done as u64, due });
    let found = model.scores_on_device(w, examples, &mut told)?;
    Some(found.map_err(training).and_then(|outcome| {
        let outcome = outcome.ok_or(TrainError::Cancelled)?;
        Ok(Scores {
            predictions: outcome.predictions,
            correct: outcome.correct,
            loss_sum: outcome.loss * outcome.predictions as f64,
        })
    }))
}
