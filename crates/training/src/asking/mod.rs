//! Gradients from losses, and patience with a model that is asked: it may answer later, or from another version than a
//! moment ago.
//!
//! Directions follow from seed, round, worker and step, so that a worker that was killed asks the same. Waiting ends when
//! the round does.

use super::{
    Progress, Report, TrainError, TrainJob,
    local::{diverged, training},
};
use algorithms::{
    estimate::{Directions, Estimator, key},
    local::LocalSteps,
};
use data::Batch;
use engine::{EngineError, Model, Unanswered};
use std::{
    thread::sleep,
    time::{Duration, Instant},
};

/// A round that is over is noticed so soon.
const NOTICE: Duration = Duration::from_millis(50);
/// Versions of a model that may follow each other while one question is asked.
const VERSIONS: u32 = 5;

/// Asks `model` until it has answered, if it is one that is asked. All that `ask` compares comes from one version of it.
pub(crate) fn answered<T>(
    model: &Model,
    at: Progress,
    report: Report<'_>,
    mut ask: impl FnMut() -> Result<T, EngineError>,
) -> Result<T, TrainError> {
    let begin = || {
        if let Some(answers) = model.answers() {
            answers.begin();
        }
    };
    begin();
    let mut versions = 1;
    loop {
        let unanswered = match ask() {
            Err(EngineError::Unanswered(unanswered)) => unanswered,
            other => return other.map_err(training),
        };
        let waited = match unanswered {
            Unanswered::Wait { after } => wait(after, at, report),
            Unanswered::Later { after, why } => {
                tracing::info!(why, seconds = after.as_secs_f64(), "the provider is asked again");
                wait(after, at, report)
            }
            Unanswered::Changed { .. } if versions < VERSIONS => {
                tracing::info!("{unanswered}: both are asked for again");
                versions += 1;
                begin();
                Ok(())
            }
            Unanswered::Changed { .. } | Unanswered::Refused(_) => {
                return Err(TrainError::Data(unanswered.to_string()));
            }
        };
        if waited.is_err()
            && let Some(answers) = model.answers()
        {
            answers.give_up();
        }
        waited?;
    }
}

fn wait(after: Duration, at: Progress, report: Report<'_>) -> Result<(), TrainError> {
    let began = Instant::now();
    loop {
        if report(at).is_break() {
            return Err(TrainError::Cancelled);
        }
        let left = after.saturating_sub(began.elapsed());
        if left.is_zero() {
            return Ok(());
        }
        sleep(left.min(NOTICE));
    }
}

/// Steps of one local run by gradients that are estimated from losses.
pub(super) struct EstimatedSteps<'a> {
    pub(super) model: &'a Model,
    pub(super) job: &'a TrainJob,
    pub(super) worker: u64,
    pub(super) by: Estimator,
}

impl EstimatedSteps<'_> {
    /// One step by an estimate of the gradient; gives the mean of the losses that were seen.
    pub(super) fn step(
        &self,
        steps: &mut LocalSteps,
        parts: &[Batch],
        due: u32,
        report: Report<'_>,
    ) -> Result<f64, TrainError> {
        let step = steps.steps();
        let at = Progress { done: step.into(), due: due.into() };
        let key = key(self.job.spec.seed, self.job.round, self.worker, step);
        let frozen = self.job.plan.frozen.clone();
        let mut before = 0;
        steps.step(|w, grad| {
            let directions = Directions { key, before, frozen: frozen.as_ref() };
            before += 1;
            let loss = self.by.gradient(w, directions, grad, |[up, down]| {
                let untried = self.model.answers().filter(|answers| answers.is_untried());
                answered(self.model, at, &mut *report, || {
                    let losses = [self.loss(up, parts)?, self.loss(down, parts)?];
                    if let Some(answers) = untried {
                        answers.repeat(true);
                        let again = self.loss(up, parts);
                        answers.repeat(false);
                        if let Some(doubt) = doubt(losses, again?, self.by.reach) {
                            tracing::warn!(provider = self.job.spec.provider(), "{doubt}");
                        }
                    }
                    Ok(losses)
                })
            })?;
            if loss.is_finite() { Ok(loss) } else { Err(diverged(self.job, "the loss", step + 1)) }
        })
    }

    /// Mean loss over the parts of a mini-batch.
    fn loss(&self, w: &[f32], parts: &[Batch]) -> Result<f64, EngineError> {
        let total: usize = parts.iter().map(|part| part.labels.len()).sum();
        parts.iter().try_fold(0.0, |sum, part| {
            let share = part.labels.len() as f64 / total.max(1) as f64;
            Ok(sum + share * self.model.training_loss(w, part)?)
        })
    }
}

/// Refuses a local run whose questions cannot be paid for.
pub(super) fn admit(model: &Model, job: &TrainJob, examples: usize) -> Result<(), TrainError> {
    let Some(answers) = model.answers() else { return Ok(()) };
    let TrainJob { spec, round, plan, .. } = job;
    let first_loss = if plan.start_loss { examples as u64 } else { 0 };
    let due = spec.queries_due(*round, plan.probe.passes(), first_loss);
    let repeated = if answers.is_untried() { spec.batch(*round) as u64 } else { 0 };
    due.map_or(Ok(()), |due| {
        answers.admit(due.saturating_add(repeated)).map_err(|error| TrainError::Data(error.to_string()))
    })
}

/// Why estimates from a provider's answers would be worth little: it gives the loss of one mini-batch at two points that
/// lie `2 · reach` apart, and once more (`again`) at the first. Random or rounded answers drown the difference.
fn doubt(losses: [f64; 2], again: f64, reach: f64) -> Option<String> {
    let [up, down] = losses;
    let noise = (up - again).abs();
    let change = (up - down).abs();
    let advice = "estimates of the gradient are mostly noise; use a larger `reach` in [local.estimate]";
    if noise > 0.0 && noise >= change {
        return Some(format!(
            "the same question gets answers that differ by {noise:.1e}, more than a step of {reach} changes them \
             ({change:.1e}): {advice}"
        ));
    }
    (change == 0.0)
        .then(|| format!("a step of {reach} does not change the answers, which may be rounded: {advice}"))
}

#[cfg(test)]
mod tests;
