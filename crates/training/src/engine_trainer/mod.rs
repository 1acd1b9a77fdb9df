//! Local training of built-in models: runs epochs over the worker's examples, with one step per mini-batch.
//!
//! Shuffling and augmentation derive from the run seed, round, worker and epoch. A worker that restarts
//! during a round therefore uploads the same bytes.

mod batch_scores;
mod flat_model;

pub use batch_scores::scores;

use super::{
    EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, ProgressCallback,
    StepProgress, Train, TrainError, TrainJob, TrainerResources,
    black_box::{self, EstimatedSteps, QueryCapacity, RowCounts, check_query_budget, query_with_retries},
    dataset_cache::DatasetCache,
    details,
    device::TrainerDevice,
    dp_sgd::{EngineRecords, run_dp_sgd},
    measure,
    memory::{self, Workload},
};
use algorithms::{
    LocalRun, axpy,
    estimate::SpsaEstimator,
    evaluation::EvaluationDetails,
    is_finite,
    local::{LocalSteps, LocalUpdateRule, StepSettings},
    seed,
};
use data::{Batch, DataInfo, Dataset, MemoryFootprint, Rng, Split, epoch_order, stream};
use engine::{Model, ScoreProvider, TensorSpec};
use flat_model::train_flat_model;
use spec::{ClipMode, LocalSpec, ModelSpec, RunSpec, schema::Schema};
use std::{collections::BTreeMap, sync::Arc, time::Instant};

/// Examples per evaluation batch. The value affects memory use but not the results.
pub(super) const EVALUATION_BATCH: usize = 128;

/// Trains built-in models on the worker's configured data sets.
#[derive(Debug)]
pub struct EngineTrainer {
    worker: u64,
    threads: usize,
    examples: DatasetCache,
    /// The most recently built model, cached for the next round of the same run.
    model: Option<BuiltModel>,
    placement: TrainerDevice,
    /// Allocation of an earlier result, kept for reuse.
    spare: Vec<f32>,
    /// Providers of black-box models, by name.
    providers: BTreeMap<String, Arc<dyn ScoreProvider>>,
    /// Maximum memory of a job in bytes, or `None` for no limit.
    memory_limit: Option<u64>,
    /// Id of the run that announced the last job. `model` belongs to this run.
    run: Option<String>,
    /// Distinct people in the batches of the last local run.
    records_used: Option<u64>,
}

impl EngineTrainer {
    /// Creates a trainer that uses the given data sets, threads and device.
    pub fn new(resources: TrainerResources) -> Self {
        let TrainerResources { worker, datasets, share, threads, device, precision } = resources;
        Self {
            worker: seed::hash_name(&worker),
            threads,
            examples: DatasetCache::new(datasets, share).at_worker(worker),
            model: None,
            placement: TrainerDevice::Chosen(device, precision),
            spare: Vec::new(),
            providers: BTreeMap::new(),
            memory_limit: None,
            run: None,
            records_used: None,
        }
    }

    /// Sets the providers of black-box models, keyed by the names that run files use.
    #[must_use]
    pub fn with_providers(self, providers: BTreeMap<String, Arc<dyn ScoreProvider>>) -> Self {
        Self { providers, ..self }
    }

    /// Refuses jobs that are estimated to need more than `bytes` of memory.
    #[must_use]
    pub fn with_memory_limit(mut self, bytes: u64) -> Self {
        self.memory_limit = Some(bytes);
        self.examples.is_limited = true;
        self
    }

    /// Rejects a job that does not fit in memory, and otherwise evicts other runs' data to make room. The
    /// estimate uses the exact shape of the `loaded` examples if given, and the run file's shape otherwise.
    fn reserve_memory(&mut self, spec: &RunSpec, loaded: Option<&Dataset>) -> Result<(), TrainError> {
        let Some(limit) = self.memory_limit else { return Ok(()) };
        memory::check_run(spec, limit)?;
        let mut workload = Workload { threads: self.threads, ..Workload::smallest(spec) };
        if !matches!(spec.model, ModelSpec::Flat { .. }) {
            workload.data = self.examples.footprint(spec);
        }
        if let Some(examples) = loaded {
            let records = workload.data.records.max(examples.len() as u64);
            workload = Workload {
                info: examples.info().clone(),
                data: MemoryFootprint { records, ..workload.data },
                ..workload
            };
        }
        let need = memory::check_workload(spec, &workload, limit)?;
        self.examples.evict_others(spec, limit - need);
        Ok(())
    }

    /// Loads this worker's examples of a split, provided that they and the run's model fit in memory.
    fn load(&mut self, spec: &RunSpec, split: Split) -> Result<Dataset, TrainError> {
        self.reserve_memory(spec, None)?;
        let examples = match split {
            Split::Train => self.examples.training_examples(spec)?,
            Split::Test => self.examples.held_out_examples(spec)?,
        };
        self.reserve_memory(spec, Some(&examples))?;
        Ok(examples)
    }

    fn provider(&self, name: &str) -> Result<Arc<dyn ScoreProvider>, TrainError> {
        self.providers.get(name).cloned().ok_or_else(|| {
            let known: Vec<&str> = self.providers.keys().map(String::as_str).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            TrainError::Model(format!(
                "this worker has no provider `{name}`, it has {known}; add `[provider.{name}]` to its \
                 configuration"
            ))
        })
    }

    fn model(&mut self, spec: &RunSpec, examples: &Dataset) -> Result<&Model, TrainError> {
        let answers = spec.provider().map(|name| self.provider(name)).transpose()?;
        if let Some(answers) = &answers {
            // Check on every call, because a cached model may have been built for another data set.
            answers.serve(spec).map_err(|error| TrainError::Model(error.to_string()))?;
        }
        let info = examples.info();
        let weights = &spec.data.class_weights;
        let known = self.model.as_ref();
        let known = known.is_some_and(|built| {
            built.spec == spec.model && built.info == *info && built.class_weights == *weights
        });
        if !known {
            let mut model = model_for(spec, examples)?;
            if let Some(answers) = answers {
                model = model.with_provider(answers);
            }
            // Report a training error, because the GPU may be free next round. A model error would exclude
            // this worker from the run.
            let placement = self.placement.open().map_err(training_error)?;
            self.model = Some(BuiltModel {
                spec: spec.model.clone(),
                info: info.clone(),
                class_weights: weights.clone(),
                model: model.with_threads(self.threads).with_placement(&placement),
            });
        }
        Ok(&self.model.as_ref().expect("the model was just built").model)
    }

    fn on_held_out<T: Default>(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
        evaluate: impl Fn(&Model, &Dataset, &[f32], ProgressCallback<'_>) -> Result<T, TrainError>,
    ) -> Result<T, TrainError> {
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(T::default());
        }
        let examples = self.load(&job.spec, Split::Test)?;
        let model = self.model(&job.spec, &examples)?;
        black_box::check_evaluation_budget(model, &job.spec, examples.len())?;
        evaluate(model, &examples, &job.model, report)
    }
}

/// A cached model and the settings that it was built from.
#[derive(Debug)]
struct BuiltModel {
    spec: ModelSpec,
    info: DataInfo,
    class_weights: BTreeMap<String, f64>,
    model: Model,
}

/// Builds the run's network for the given examples.
///
/// # Errors
/// Fails if the model does not match the examples.
pub fn model_for(spec: &RunSpec, examples: &Dataset) -> Result<Model, TrainError> {
    let wrong = |error: String| TrainError::Model(error);
    let model = Model::new(&spec.model, examples.info()).map_err(|error| wrong(error.to_string()))?;
    let schema = spec.data.schema.as_ref().or_else(|| examples.schema());
    let classes = match examples.info() {
        DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } => *classes,
        DataInfo::Text { .. } | DataInfo::Quantity { .. } => 0,
    };
    let names = schema.map(Schema::classes).filter(|names| names.len() == classes);
    let names = names.unwrap_or_else(|| (0..classes).map(|class| class.to_string()).collect());
    let weights = spec.data.weights_of(&names).map_err(|error| wrong(error.to_string()))?;
    Ok(model.with_class_weights(weights))
}

/// Performs one local run as the named worker, for drivers that manage their own data and models. The result
/// is identical to that of [`EngineTrainer`] on the same examples.
///
/// # Errors
/// Fails if there are no examples, the loss or a weight becomes non-finite, or `report` cancels.
pub fn local_run(
    model: &Model,
    examples: &Dataset,
    job: &TrainJob,
    worker: &str,
    report: ProgressCallback<'_>,
) -> Result<LocalResult, TrainError> {
    let worker = seed::hash_name(worker);
    if let ModelSpec::Flat { .. } = job.spec.model {
        return Ok(train_flat_model(job, worker, Vec::new()));
    }
    TrainingLoop { model, examples, job, worker }.run(report)
}

impl Train for EngineTrainer {
    fn begin_job(&mut self, run: &str, spec: &RunSpec) -> Result<(), TrainError> {
        if let Some(limit) = self.memory_limit {
            memory::check_run(spec, limit)?;
        }
        self.examples.check_normalisation(spec)?;
        // Drop any other model with its engine buffers, which the memory estimate does not count.
        self.model.take_if(|built| built.spec != spec.model);
        self.run = Some(run.to_owned());
        self.examples.begin_job(run, spec, Instant::now());
        self.reserve_memory(spec, None)
    }

    fn release_run(&mut self, run: &str) {
        self.examples.release_run(run);
        if self.run.as_deref() == Some(run) {
            self.model = None;
        }
        self.spare = Vec::new();
    }

    fn take_data_failure(&mut self) -> Option<causes::Message> {
        self.examples.failure.take()
    }

    fn count_records(&mut self, spec: &RunSpec, split: Split) -> Result<Option<u64>, TrainError> {
        if let ModelSpec::Flat { .. } = spec.model {
            return Ok(None);
        }
        self.examples.check_normalisation(spec)?;
        self.reserve_memory(spec, None)?;
        Ok(Some(self.examples.count(spec, split)? as u64))
    }

    fn held_out_per_class(&mut self, spec: &RunSpec) -> Result<Option<Vec<u64>>, TrainError> {
        if let ModelSpec::Flat { .. } = spec.model {
            return Ok(None);
        }
        Ok(self.load(spec, Split::Test)?.people_per_class())
    }

    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            return self.reserve_memory(spec, None).map(|()| parameters);
        }
        self.examples.check_normalisation(spec)?;
        let examples = self.load(spec, Split::Train)?;
        Ok(self.model(spec, &examples)?.parameters())
    }

    fn query_capacity(
        &mut self,
        spec: &RunSpec,
        round: u64,
        evaluates: bool,
    ) -> Result<Option<QueryCapacity>, TrainError> {
        let held_out = if evaluates { self.load(spec, Split::Test)?.len() } else { 0 };
        let examples = self.load(spec, Split::Train)?;
        let rows = RowCounts { training: examples.len() as u64, held_out: held_out as u64 };
        black_box::query_capacity(self.model(spec, &examples)?, spec, round, rows)
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            return Ok(vec![("flat".to_owned(), vec![parameters])]);
        }
        let examples = self.load(spec, Split::Train)?;
        Ok(self.model(spec, &examples)?.named_shapes())
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.records_used = None;
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(train_flat_model(job, self.worker, std::mem::take(&mut self.spare)));
        }
        let examples = self.load(&job.spec, Split::Train)?;
        let worker = self.worker;
        let limit = self.memory_limit;
        let model = self.model(&job.spec, &examples)?;
        if let Some(limit) = limit.filter(|_| model.device().is_some() && job.noisy_steps().is_none()) {
            memory::check_planned_batches(&job.spec, job.round, examples.len(), limit)?;
        }
        let training = TrainingLoop { model, examples: &examples, job, worker };
        let result = training.run(report)?;
        self.records_used = Some(training.people_in_batches());
        Ok(result)
    }

    fn records_used(&self) -> Option<u64> {
        self.records_used
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let examples = if let ModelSpec::Flat { .. } = spec.model {
            self.reserve_memory(spec, None)?;
            // The `flat` model has no input, so a placeholder example is enough.
            Dataset::from_labels(vec![0])
        } else {
            self.load(spec, Split::Train)?
        };
        // DP-SGD hides how many rows a person has.
        let hides_rows =
            examples.people().is_some() && memory::has_dp_sgd(spec) || spec::Cohort::has_secret_size(spec);
        let count = if hides_rows { self.examples.count(spec, Split::Train)? } else { examples.len() } as u64;
        let model = self.model(spec, &examples)?;
        let tensor = |spec: &TensorSpec| (spec.name.clone(), spec.shape.iter().map(|n| *n as u64).collect());
        Ok(InitialModel {
            tensors: model.tensors().iter().map(tensor).collect(),
            initial: model.initial_weights(spec.seed),
            examples: count,
            ..InitialModel::default()
        })
    }

    fn layers(&mut self, spec: &RunSpec) -> Result<Vec<usize>, TrainError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            return Ok(vec![parameters]);
        }
        let examples = self.load(spec, Split::Train)?;
        Ok(self.model(spec, &examples)?.layers())
    }

    fn reuse(&mut self, vector: Vec<f32>) {
        if vector.capacity() > self.spare.capacity() {
            self.spare = vector;
        }
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        self.on_held_out(job, report, scores)
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        self.on_held_out(job, report, measure)
    }

    fn details(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationDetails, TrainError> {
        self.on_held_out(job, report, details)
    }

    fn measure_bounded(
        &mut self,
        job: &EvaluateJob,
        layout: &algorithms::evaluation::BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        self.on_held_out(job, report, |model, examples, w, report| {
            crate::measure_bounded(model, examples, w, layout, report)
        })
    }

    fn measure_in_detail(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> crate::DetailedResult {
        self.on_held_out(job, report, crate::measure_in_detail)
    }
}

/// The training loop of one local run.
pub(super) struct TrainingLoop<'a> {
    pub(super) model: &'a Model,
    pub(super) examples: &'a Dataset,
    pub(super) job: &'a TrainJob,
    worker: u64,
}

impl TrainingLoop<'_> {
    fn run(&self, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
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
    fn people_in_batches(&self) -> u64 {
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

    pub(super) fn order(&self, epoch: u64) -> Vec<usize> {
        batch_order(self.job, self.worker, self.examples.len(), epoch)
    }

    pub(super) fn augment(&self, epoch: u64) -> Option<Rng> {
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

    pub(super) fn finished(&self, run: LocalRun, loss: f64) -> Result<LocalResult, TrainError> {
        finished(self.job, run, self.examples.len(), loss)
    }

    pub(super) fn diverged(&self, what: &str, step: u32) -> TrainError {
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

pub(super) fn training_error(error: impl std::fmt::Display) -> TrainError {
    TrainError::Training(error.to_string())
}

#[cfg(test)]
mod tests;
