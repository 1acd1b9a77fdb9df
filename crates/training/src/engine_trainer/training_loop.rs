//! The epochs and steps of one local run.

use super::{EVALUATION_BATCH, training_error};
use crate::{
    LocalResult, ProgressCallback, StepProgress, TrainError, TrainJob,
    black_box::{EstimatedSteps, check_query_budget, query_with_retries},
    dp_sgd::{EngineRecords, run_dp_sgd},
};
use algorithms::{
    LocalRun, axpy,
    estimate::SpsaEstimator,
    is_finite,
    local::{LocalSteps, LocalUpdateRule, StepSettings},
    seed,
};
use data::{Batch, Dataset, Rng, epoch_order, stream};
use engine::Model;
use spec::{ClipMode, LocalSpec, RunSpec};

/// The training loop of one local run.
pub(crate) struct TrainingLoop<'a> {
    pub(crate) model: &'a Model,
    pub(crate) examples: &'a Dataset,
    pub(crate) job: &'a TrainJob,
    pub(super) worker: u64,
}

impl TrainingLoop<'_> {
    pub(super) fn run(&self, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        if self.examples.is_empty() {
            let text = "this worker's share of the data is empty".to_owned();
            // With local noise, a training error becomes a zero update. That hides the case in which every
            // record is unreadable.
            return Err(if self.job.spec.charges_workers() {
                TrainError::Training(text)
            } else {
                TrainError::Data(text)
            });
        }
        if let Some(private) = self.job.noisy_steps() {
            if self.model.device().is_some() {
                tracing::warn!("`dp_sgd` trains on the CPU: clipping each example has no kernels for a GPU");
            }
            let records = EngineRecords { model: self.model, examples: self.examples };
            return run_dp_sgd(self.job, private, records, report);
        }
        let TrainJob { spec, round, .. } = self.job;
        let total_steps = steps_due(spec, *round, self.examples.len());
        let estimator = spec.local.estimate.map(SpsaEstimator::from);
        // A custom step has no GPU kernel, so the GPU computes only its gradients.
        let has_kernel = estimator.is_none() && !matches!(self.job.plan.update, LocalUpdateRule::Own(_));
        if self.model.device().is_some() && has_kernel {
            return self.run_on_device(total_steps, report);
        }
        check_query_budget(self.model, self.job, self.examples.len())?;
        let estimated =
            estimator.map(|by| EstimatedSteps { model: self.model, job: self.job, worker: self.worker, by });
        let mut local_steps = self.new_local_steps();
        let mut part = Vec::new();
        let start_loss = self
            .job
            .plan
            .start_loss
            .then(|| self.loss_at(local_steps.weights(), total_steps, report))
            .transpose()?;
        let mut done = 0;
        let mut loss = 0.0;
        for epoch in 0.. {
            let mut augment = self.augment(epoch);
            for batch in self.order(epoch).chunks(spec.batch(*round)) {
                let part_size = batch.len().div_ceil(spec.local.accumulate.max(1));
                let parts = batch.chunks(part_size.max(1));
                let parts: Vec<Batch> =
                    parts.map(|part| self.examples.batch(part, augment.as_mut())).collect();
                loss += match &estimated {
                    None => local_steps.step_on(self.model, |w, grad| {
                        let loss = self.gradient(w, &parts, grad, &mut part)?;
                        if loss.is_finite() { Ok(loss) } else { Err(self.diverged("the loss", done + 1)) }
                    })?,
                    Some(estimated) => estimated.step(&mut local_steps, &parts, total_steps, report)?,
                };
                done += 1;
                if report(StepProgress { done: done.into(), due: total_steps.into() }).is_break() {
                    return Err(TrainError::Cancelled);
                }
                if done == total_steps {
                    let run = LocalRun { start_loss, ..local_steps.finish() };
                    return self.finished(run, loss / f64::from(total_steps));
                }
            }
        }
        Err(TrainError::Training("the epoch counter overflowed".into()))
    }

    /// Writes the gradient of the mini-batch's mean loss to `grad` and returns the loss. Gradients are
    /// accumulated over `parts`. A single part is computed directly, without accumulation.
    fn gradient(
        &self,
        w: &[f32],
        parts: &[Batch],
        grad: &mut [f32],
        part: &mut Vec<f32>,
    ) -> Result<f64, TrainError> {
        if let [whole] = parts {
            return Ok(self.model.gradient(w, whole, grad).map_err(training_error)?.loss);
        }
        let total: u64 = parts.iter().map(|part| part.labels.len() as u64).sum();
        part.resize(grad.len(), 0.0);
        grad.fill(0.0);
        let mut loss = 0.0;
        for batch in parts {
            let outcome = self.model.gradient(w, batch, part).map_err(training_error)?;
            let share = outcome.predictions as f64 / total.max(1) as f64;
            axpy(grad, share as f32, part);
            loss += share * outcome.loss;
        }
        Ok(loss)
    }

    /// Counts the distinct people in the run's batches. The samples of DP-SGD are secret, so it counts all people.
    pub(super) fn people_in_batches(&self) -> u64 {
        let TrainJob { spec, round, .. } = self.job;
        let rows = (steps_due(spec, *round, self.examples.len()) as usize).saturating_mul(spec.batch(*round));
        if rows >= self.examples.len() || self.job.noisy_steps().is_some() {
            return self.examples.count_people();
        }
        self.examples.subset(&self.order(0)[..rows]).count_people()
    }

    fn new_local_steps(&self) -> LocalSteps {
        LocalSteps::new(&self.job.model, &self.job.plan, step_size(self.job))
    }

    pub(crate) fn order(&self, epoch: u64) -> Vec<usize> {
        batch_order(self.job, self.worker, self.examples.len(), epoch)
    }

    pub(crate) fn augment(&self, epoch: u64) -> Option<Rng> {
        let parts = [self.job.spec.seed, self.job.round, self.worker, epoch];
        self.job.spec.data.augment.then(|| stream("augment", &parts))
    }

    /// Returns the mean loss over the unaugmented examples, before the first of the `total_steps` steps.
    fn loss_at(&self, w: &[f32], total_steps: u32, report: ProgressCallback<'_>) -> Result<f64, TrainError> {
        let mut sum = 0.0;
        let mut predictions = 0;
        let indices: Vec<usize> = (0..self.examples.len()).collect();
        for batch in indices.chunks(EVALUATION_BATCH) {
            let part = self.examples.batch(batch, None);
            let at = StepProgress { done: 0, due: total_steps.into() };
            let outcome = query_with_retries(self.model, at, report, || self.model.evaluate(w, &part))?;
            sum += outcome.loss * outcome.predictions as f64;
            predictions += outcome.predictions;
        }
        Ok(sum / predictions.max(1) as f64)
    }

    pub(crate) fn finished(&self, run: LocalRun, loss: f64) -> Result<LocalResult, TrainError> {
        finished(self.job, run, self.examples.len(), loss)
    }

    pub(crate) fn diverged(&self, what: &str, step: u32) -> TrainError {
        diverged(self.job, what, step)
    }
}

/// Returns the step's hyperparameters from the job and its run file.
pub(crate) fn step_size(job: &TrainJob) -> StepSettings {
    let local = &job.spec.local;
    StepSettings {
        lr: job.lr,
        weight_decay: local.weight_decay,
        clip: local.clip,
        compat: local.clip_mode == ClipMode::Compat,
    }
}

/// Returns the shuffled order of a worker's examples for one epoch.
pub(crate) fn batch_order(job: &TrainJob, worker: u64, examples: usize, epoch: u64) -> Vec<usize> {
    epoch_order(examples, &[seed::derive(job.spec.seed, "batches", &[job.round, worker, epoch])])
}

/// Builds the result of a local run, or fails if the last step diverged.
pub(crate) fn finished(
    job: &TrainJob,
    run: LocalRun,
    examples: usize,
    loss: f64,
) -> Result<LocalResult, TrainError> {
    if !is_finite(&run.end) {
        return Err(diverged(job, "a weight", run.steps));
    }
    crate::update_warnings::warn_if_unchanged(&job.spec, job.round, &run);
    Ok(LocalResult { run, examples: examples as u64, loss })
}

pub(crate) fn diverged(job: &TrainJob, what: &str, step: u32) -> TrainError {
    let TrainJob { round, lr, .. } = job;
    // Built-in models standardise their data themselves.
    let scaling =
        if job.spec.external().is_some() { ", and so may standardised inputs and targets" } else { "" };
    TrainError::Training(format!(
        "{what} became infinite or not a number in step {step} of round {round} (learning rate {lr}); a smaller \
         `local.lr` or a `local.clip` may help{scaling}"
    ))
}

/// Returns the number of local steps in a round: `steps` if it is set, otherwise whole epochs. The last batch
/// of an epoch may be smaller, so no example is dropped.
pub fn steps_due(spec: &RunSpec, round: u64, examples: usize) -> u32 {
    let epoch = examples.div_ceil(spec.batch(round)).max(1);
    let LocalSpec { steps, epochs, .. } = spec.local;
    steps.unwrap_or_else(|| u32::try_from(epoch).unwrap_or(u32::MAX).saturating_mul(epochs)).max(1)
}
