//! One local run of a custom model, with the same example order and the same steps as for built-in models.

use super::{
    ClientData, CustomLoopRound, FitRequest, FitResult, Objective, ObjectiveError, PlannedSteps,
    PlannedStepsResult, RunMemory, capability_names,
    micro_batches::{MicroBatches, StepRequest, gradient_of_parts},
    trainer::AttemptError,
    used_records::UsedRecords,
};
use crate::{
    LocalResult, ProgressCallback, StepProgress, TrainError, TrainJob,
    engine_trainer::{batch_order, diverged, finished, step_size},
    steps_due,
    thread_limit::ThreadLimit,
};
use algorithms::{
    LocalRun, axpy,
    evaluation::{LOSS, Metrics},
    local::{LocalSteps, LocalUpdateRule, Probe},
    seed,
};
use data::Split;
use spec::custom_loop::{LoopReport, missing_report};
use std::sync::Arc;

/// Maximum number of example indices sent in one request.
const MAX_INDICES_PER_REQUEST: usize = 1 << 20;

/// A completed local run.
pub(super) struct CountedRun {
    pub(super) result: LocalResult,
    /// Number of distinct records that it trained on, if that is known.
    pub(super) records_used: Option<u64>,
}

/// A local run of a custom model in progress.
pub(super) struct ObjectiveRun<'a, O> {
    objective: &'a mut O,
    job: &'a TrainJob,
    client: ClientData<'a>,
    /// Number of examples, which is the client's aggregation weight.
    examples: usize,
    /// Number of examples in an epoch. It differs from `examples` if the model's sampler oversamples.
    epoch_length: usize,
    /// The first epoch of the model's sampler, until it is used.
    first_sample: Option<Vec<usize>>,
}

/// Returns the thread limit for optimiser steps. It is the model's limit if it has one. Otherwise a simulated client
/// gets one thread and a worker gets all.
pub(super) fn thread_limit(objective: &impl Objective, client: ClientData<'_>) -> ThreadLimit {
    let unnamed = || if client.number.is_some() { 1 } else { rayon::current_num_threads() };
    ThreadLimit(objective.threads().unwrap_or_else(unnamed))
}

impl<'a, O: Objective> ObjectiveRun<'a, O> {
    /// Prepares a local run on a client's `examples` examples.
    pub(super) fn new(
        objective: &'a mut O,
        job: &'a TrainJob,
        client: ClientData<'a>,
        examples: usize,
    ) -> Result<Self, ObjectiveError> {
        let mut run = Self { objective, job, client, examples, epoch_length: examples, first_sample: None };
        run.first_sample = run.sample(0)?;
        if let Some(sample) = &run.first_sample {
            // A sampler may select a subset, but repeating examples must not raise the client's weight.
            (run.epoch_length, run.examples) = (sample.len(), examples.min(sample.len()));
        }
        Ok(run)
    }

    /// Returns an epoch's example indices from the model's sampler, if it has one.
    fn sample(&mut self, epoch: u64) -> Result<Option<Vec<usize>>, ObjectiveError> {
        let path = [self.job.round, seed::hash_name(self.client.name), epoch];
        let seed = seed::derive(self.job.spec.seed, "sampler", &path) >> 12;
        match self.objective.sample(self.client, seed)? {
            Some(sample) if sample.is_empty() => Err(ObjectiveError::Data(
                "the model's sampler selected no example; expected at least one".into(),
            )),
            sample => Ok(sample),
        }
    }

    /// Returns an epoch's mini-batches as indices into the data set. Epochs must be requested in order.
    fn epoch(&mut self, epoch: u64) -> Result<Vec<Vec<usize>>, ObjectiveError> {
        let sample = if epoch == 0 { self.first_sample.take() } else { self.sample(epoch)? };
        let order = sample.unwrap_or_else(|| self.shuffled(epoch));
        Ok(order.chunks(self.job.spec.batch(self.job.round)).map(<[usize]>::to_vec).collect())
    }

    fn shuffled(&self, epoch: u64) -> Vec<usize> {
        let mut order = batch_order(self.job, seed::hash_name(self.client.name), self.examples, epoch);
        if let Some(own) = self.client.examples {
            for example in &mut order {
                *example = own[*example];
            }
        }
        order
    }

    fn begin(&mut self, epoch: u64, batches: &[Vec<usize>]) -> Result<(), ObjectiveError> {
        let seed = epoch_seed(self.job, seed::hash_name(self.client.name), epoch);
        self.objective.begin(self.client.number, batches, seed)
    }

    /// Chooses the storage for the weights and the gradient.
    ///
    /// The model has one shared slot for each and overwrites the gradient on every response. The weights
    /// therefore need private storage if the algorithm also takes gradients at other points. The gradient
    /// needs it if mini-batches are accumulated in parts.
    fn memory(&mut self) -> Result<[RunMemory; 2], ObjectiveError> {
        let job = self.job;
        let own = || RunMemory::Own(vec![0.0; job.model.len()]);
        let Some([weights, gradient]) = self.objective.memory()? else { return Ok([own(), own()]) };
        let is_here = matches!(job.plan.probe, Probe::Here);
        let is_whole = job.spec.local.accumulate <= 1;
        Ok([if is_here { weights } else { own() }, if is_whole { gradient } else { own() }])
    }

    /// Takes the algorithm's local steps with the model's gradients.
    pub(super) fn run(mut self, report: ProgressCallback<'_>) -> Result<CountedRun, AttemptError> {
        let job = self.job;
        let total_steps = steps_due(&job.spec, job.round, self.epoch_length);
        let is_short = total_steps as usize * job.spec.batch(job.round) <= MAX_INDICES_PER_REQUEST;
        // The process cannot run a custom algorithm's steps, so it is only asked for gradients.
        let is_known = !matches!(job.plan.update, LocalUpdateRule::Own(_))
            && (job.plan.adam_state.is_none() || self.objective.resumes_adam());
        if is_short && is_known && job.spec.local.accumulate <= 1 && self.objective.can_walk() {
            return self.run_planned_steps(total_steps, report);
        }
        let memory = self.memory()?;
        let mut local_steps = LocalSteps::with_memory(&job.model, &job.plan, step_size(job), memory);
        let cores = thread_limit(&*self.objective, self.client);
        let mut start_loss = None;
        if job.plan.start_loss {
            start_loss = Some(mean_loss(&self.objective.evaluate(
                local_steps.weights(),
                self.client,
                Split::Train,
            )?)?);
        }
        let mut done = 0;
        let mut loss = 0.0;
        let mut used = UsedRecords::default();
        for epoch in 0.. {
            let mut batches = self.epoch(epoch)?;
            batches.truncate((total_steps - done) as usize);
            used.add(&batches);
            let parts = MicroBatches::new(&batches, job.spec.local.accumulate);
            self.begin(epoch, &parts.examples)?;
            for number in 0..parts.of_batch.len() {
                let mut passes = 0;
                loss += local_steps.step_on(&cores, |w, gradient| {
                    let step = StepRequest { number, again: passes > 0 };
                    passes += 1;
                    gradient_of_parts(&mut *self.objective, &parts, step, w, gradient)
                })?;
                done += 1;
                if !loss.is_finite() {
                    return Err(diverged(job, "the loss", done).into());
                }
                if report(StepProgress { done: done.into(), due: total_steps.into() }).is_break() {
                    return Err(TrainError::Cancelled.into());
                }
            }
            if done == total_steps {
                break;
            }
        }
        let run = LocalRun { start_loss, ..local_steps.finish() };
        let result = finished(job, run, self.examples, loss / f64::from(total_steps))?;
        Ok(CountedRun { result, records_used: Some(used.count()) })
    }

    /// Returns the weights before the first step.
    fn start(&self) -> Vec<f32> {
        let mut start = self.job.model.as_ref().clone();
        if let Some(offset) = &self.job.plan.offset {
            axpy(&mut start, 1.0, offset);
        }
        start
    }

    /// Returns the first `total_steps` mini-batches, across epochs.
    fn batches(&mut self, total_steps: u32) -> Result<Vec<Vec<usize>>, ObjectiveError> {
        let (mut batches, mut epoch) = (Vec::new(), 0);
        while batches.len() < total_steps as usize {
            batches.extend(self.epoch(epoch)?);
            epoch += 1;
        }
        batches.truncate(total_steps as usize);
        Ok(batches)
    }

    /// Has the model execute all steps in one request.
    fn run_planned_steps(
        mut self,
        total_steps: u32,
        report: ProgressCallback<'_>,
    ) -> Result<CountedRun, AttemptError> {
        let job = self.job;
        let is_moved = job.plan.offset.is_some();
        let start = if is_moved { Arc::new(self.start()) } else { Arc::clone(&job.model) };
        let mut start_loss = None;
        if job.plan.start_loss {
            start_loss = Some(mean_loss(&self.objective.evaluate(&start, self.client, Split::Train)?)?);
        }
        let batches = self.batches(total_steps)?;
        let size = step_size(job);
        let planned = PlannedSteps {
            client: self.client.number,
            batches: &batches,
            seed: epoch_seed(job, seed::hash_name(self.client.name), 0),
            plan: &job.plan,
            size,
        };
        let PlannedStepsResult { end, loss, steps, carried } =
            self.objective.walk(&start, planned, report)?;
        if !loss.is_finite() {
            return Err(diverged(job, "the loss", steps).into());
        }
        if report(StepProgress { done: total_steps.into(), due: total_steps.into() }).is_break() {
            return Err(TrainError::Cancelled.into());
        }
        let reach = job.plan.update.effective_steps(steps);
        let run = LocalRun { start_loss, carried, reach, ..LocalRun::new(start, end, steps, size.lr) };
        let mut used = UsedRecords::default();
        // A model that does not report its progress returns 0 steps.
        let taken = batches.get(..steps as usize).filter(|taken| !taken.is_empty());
        used.add(taken.unwrap_or(&batches));
        Ok(CountedRun { result: finished(job, run, self.examples, loss)?, records_used: Some(used.count()) })
    }

    /// Runs the model's custom training loop. The algorithm sets the initial weights and any step correction, and
    /// uses the final weights.
    pub(super) fn fit(mut self, report: ProgressCallback<'_>) -> Result<CountedRun, AttemptError> {
        let job = self.job;
        let supported = if self.objective.corrects_steps() {
            job.spec.check_abilities(&capability_names(&*self.objective))
        } else {
            job.spec.check_custom_loop()
        };
        supported.map_err(|error| TrainError::Model(error.to_string()))?;
        self.objective.set_step_correction(job.plan.prox, job.plan.shift.as_deref().map(Vec::as_slice))?;
        let start = self.start();
        let total_steps = steps_due(&job.spec, job.round, self.epoch_length);
        let follows_batches = self.objective.reads_indices();
        let batches = if follows_batches { self.batches(total_steps)? } else { Vec::new() };
        self.begin(0, &batches)?;
        self.objective.set_lr_scale(job.spec.lr_scale(job.lr));
        let mut end = start.clone();
        let request = FitRequest { round: job.round, lr: job.lr };
        let round =
            CustomLoopRound { request, rounds: job.spec.rounds, client: self.client, steps: total_steps };
        let FitResult { steps, loss } = self.objective.fit_with_progress(&mut end, round, report)?;
        let known = LoopReport { has_steps: steps.is_some(), has_loss: loss.is_some(), follows_batches };
        if let Some(problem) = missing_report(&job.spec, known) {
            return Err(TrainError::Model(problem).into());
        }
        // An upload's header needs a count. If it is unknown, the algorithm does not read it.
        let run = LocalRun::new(Arc::new(start), end, steps.unwrap_or(1).max(1), job.lr);
        if loss.is_some_and(|loss| !loss.is_finite()) {
            return Err(custom_loop_diverged(job, "the loss").into());
        }
        if !algorithms::is_finite(&run.end) {
            return Err(custom_loop_diverged(job, "a weight").into());
        }
        let result = finished(job, run, self.examples, loss.unwrap_or(f64::NAN))?;
        // The loop is free to ignore the announced batches.
        Ok(CountedRun { result, records_used: self.objective.records_used() })
    }
}

/// Names no step and no learning rate, because only the custom loop knows them.
fn custom_loop_diverged(job: &TrainJob, what: &str) -> TrainError {
    TrainError::Training(format!(
        "{what} became infinite or not a number in round {}; check the data for missing values, and try a smaller \
         learning rate, gradient clipping in the model's own training code, or standardised inputs and targets",
        job.round
    ))
}

/// Returns the seed for an epoch's batches. It is below 2^52, so that a process in any language can represent
/// it exactly.
fn epoch_seed(job: &TrainJob, worker: u64, epoch: u64) -> u64 {
    seed::derive(job.spec.seed, "examples", &[job.round, worker, epoch]) >> 12
}

fn mean_loss(metrics: &Metrics) -> Result<f64, ObjectiveError> {
    metrics.value(LOSS).ok_or_else(|| {
        ObjectiveError::Model(
            "the algorithm weights workers by `loss`, which this model does not measure".into(),
        )
    })
}
