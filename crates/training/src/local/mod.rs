//! The local run with the engine: epochs over the worker's examples, one generic step a batch.
//!
//! What is drawn (order, augmentation) is a function of run seed, round, worker and epoch, so that a
//! worker that restarts in the middle of a round uploads the bytes that it would have uploaded.

use super::{
    EvaluateJob, LocalResult, Measured, Opened, Progress, Report, Resources, Scores, Train, TrainError,
    TrainJob,
    asking::{EstimatedSteps, admit, answered},
    details,
    device::TrainerDevice,
    device::scores_on_device,
    examples::Examples,
    measure,
    memory::{self, Workload, has_dp_sgd},
    steps::{EngineRecords, run_privately},
};
use algorithms::{
    LocalRun, axpy,
    estimate::Estimator,
    evaluation::Details,
    is_finite,
    local::{LocalSteps, StepSize, Update},
    seed,
};
use data::{Batch, DataInfo, Dataset, Footprint, Rng, Source, Split, epoch_order, stream};
use engine::{Answers, Model, TensorSpec};
use spec::{ClipMode, LocalSpec, ModelSpec, RunSpec, schema::Schema};
use std::{collections::BTreeMap, sync::Arc, time::Instant};

/// Examples in a batch of an evaluation: results do not depend on it, memory does.
pub(super) const EVALUATION_BATCH: usize = 128;
/// Scalars of a `flat` model of which one changes.
const FLAT_BLOCK: usize = 4_096;
/// Largest change of a `flat` model in a round.
const FLAT_CHANGE: f64 = 1e-3;

/// Trains with the engine on the configured data.
#[derive(Debug)]
pub struct EngineTrainer {
    worker: u64,
    threads: usize,
    examples: Examples,
    /// The last model that was built, for the next round of the same run.
    model: Option<BuiltModel>,
    placement: TrainerDevice,
    /// Memory of an earlier result.
    spare: Vec<f32>,
    /// Whoever answers for models that are asked, by name.
    providers: BTreeMap<String, Arc<dyn Answers>>,
    /// Bytes that a job may need; `None`: no limit.
    memory_limit: Option<u64>,
    /// Run of the last job that was announced, to which `model` belongs.
    run: Option<String>,
}

impl EngineTrainer {
    /// Makes a trainer for a worker's data, on its threads.
    pub fn new(resources: Resources) -> Self {
        let Resources { worker, datasets, share, threads, device, precision } = resources;
        Self {
            worker: seed::word(&worker),
            threads,
            examples: Examples::new(datasets, share),
            model: None,
            placement: TrainerDevice::Chosen(device, precision),
            spare: Vec::new(),
            providers: BTreeMap::new(),
            memory_limit: None,
            run: None,
        }
    }

    /// With these, by their names in run files, to answer for models that are asked.
    #[must_use]
    pub fn with_providers(self, providers: BTreeMap<String, Arc<dyn Answers>>) -> Self {
        Self { providers, ..self }
    }

    /// Refuses jobs that are estimated to need more than `bytes` of memory.
    #[must_use]
    pub fn with_memory_limit(mut self, bytes: u64) -> Self {
        self.memory_limit = Some(bytes);
        self.examples.is_limited = true;
        self
    }

    /// Refuses a job that does not fit in memory, and makes room for one that does. `loaded` gives the exact shape of the
    /// examples; before they are loaded, the run file's is used.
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
                data: Footprint { records, ..workload.data },
                ..workload
            };
        }
        let need = memory::check_workload(spec, &workload, limit)?;
        self.examples.evict_others(spec, limit - need);
        Ok(())
    }

    /// This worker's examples of a split, if they and the run's model fit in memory.
    fn load(&mut self, spec: &RunSpec, split: Split) -> Result<Dataset, TrainError> {
        self.reserve_memory(spec, None)?;
        let examples = match split {
            Split::Train => self.examples.training(spec)?,
            Split::Test => self.examples.held_out(spec)?,
        };
        self.reserve_memory(spec, Some(&examples))?;
        Ok(examples)
    }

    /// Refuses DP-SGD on inputs that would be normalised by statistics of the data.
    fn check_normalisation(&self, spec: &RunSpec) -> Result<(), TrainError> {
        let reads_data = !matches!(spec.model, ModelSpec::Flat { .. });
        let Some(source) =
            self.examples.measured_source(&spec.data).filter(|_| reads_data && has_dp_sgd(spec))
        else {
            return Ok(());
        };
        let name = &spec.data.name;
        let advice = if matches!(source, Source::Table(_)) {
            "add `[data.schema]` to the run file: `starling schema` writes one, and docs/guides/private-tables.md shows how to \
             make it public".to_owned()
        } else {
            format!("give `mean` and `std` in `[data.{name}]`")
        };
        Err(TrainError::Data(format!(
            "the inputs of `{name}` would be normalised by what is measured on them, which `dp_sgd` does not pay for; \
             {advice}"
        )))
    }

    fn provider(&self, name: &str) -> Result<Arc<dyn Answers>, TrainError> {
        self.providers.get(name).cloned().ok_or_else(|| {
            let known: Vec<&str> = self.providers.keys().map(String::as_str).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            TrainError::Model(format!(
                "this worker has no provider `{name}`, it has {known}; `[provider.{name}]` in its configuration says \
                 where it is"
            ))
        })
    }

    fn model(&mut self, spec: &RunSpec, examples: &Dataset) -> Result<&Model, TrainError> {
        let answers = spec.provider().map(|name| self.provider(name)).transpose()?;
        if let Some(answers) = &answers {
            // Each time: a model that was kept may have been built for another data set.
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
                model = model.answered_by(answers);
            }
            // No error of the model, which would keep this worker out of the run: a GPU may be free a round later.
            let placement = self.placement.open().map_err(training)?;
            self.model = Some(BuiltModel {
                spec: spec.model.clone(),
                info: info.clone(),
                class_weights: weights.clone(),
                model: model.with_threads(self.threads).placed(&placement),
            });
        }
        Ok(&self.model.as_ref().expect("was just built").model)
    }
}

/// A model and what it was built from.
#[derive(Debug)]
struct BuiltModel {
    spec: ModelSpec,
    info: DataInfo,
    class_weights: BTreeMap<String, f64>,
    model: Model,
}

/// The network that a run trains on such examples.
///
/// # Errors
/// If the two do not fit.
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

/// `flat`: no data and no gradient. One scalar of each block moves by a seeded amount, so that a round
/// costs what moving and folding vectors costs, and no round's model equals another's, which a worker
/// would then not have to fetch.
fn flat(job: &TrainJob, worker: u64, mut end: Vec<f32>) -> LocalResult {
    end.clear();
    end.reserve_exact(job.model.len());
    end.extend_from_slice(&job.model);
    let key = seed::derive(job.spec.seed, "flat", &[job.round, worker]);
    for (block, values) in end.chunks_mut(FLAT_BLOCK).enumerate() {
        values[0] += (FLAT_CHANGE * seed::unit(seed::mix(key ^ block as u64))) as f32;
    }
    let run = LocalRun::new(Arc::clone(&job.model), end, 1, job.lr);
    LocalResult { run, examples: 1, loss: 0.0 }
}

/// One local run of the worker of that name on the given examples, for drivers that keep data and
/// models themselves: the bytes that [`EngineTrainer`] gives for the same examples.
///
/// # Errors
/// If there is no example, the loss or a weight becomes infinite, or `report` cancels.
pub fn local_run(
    model: &Model,
    examples: &Dataset,
    job: &TrainJob,
    worker: &str,
    report: Report<'_>,
) -> Result<LocalResult, TrainError> {
    let worker = seed::word(worker);
    if let ModelSpec::Flat { .. } = job.spec.model {
        return Ok(flat(job, worker, Vec::new()));
    }
    Loop { model, examples, job, worker }.run(report)
}

/// Loss and hits of `w` on the given examples, in batches, one after the other.
///
/// # Errors
/// If the model does not suit the examples, or `report` cancels.
pub fn scores(
    model: &Model,
    examples: &Dataset,
    w: &[f32],
    report: Report<'_>,
) -> Result<Scores, TrainError> {
    if let Some(scores) = scores_on_device(model, examples, w, report) {
        return scores;
    }
    let mut scores = Scores::default();
    let indices: Vec<usize> = (0..examples.len()).collect();
    for batch in indices.chunks(EVALUATION_BATCH) {
        let at = Progress { done: batch[0] as u64, due: examples.len() as u64 };
        let part = examples.batch(batch, None);
        let outcome = answered(model, at, report, || model.evaluate(w, &part))?;
        scores.predictions += outcome.predictions;
        scores.correct += outcome.correct;
        scores.loss_sum += outcome.loss * outcome.predictions as f64;
        let done = batch.last().map_or(0, |last| *last as u64 + 1);
        if report(Progress { done, due: examples.len() as u64 }).is_break() {
            return Err(TrainError::Cancelled);
        }
    }
    Ok(scores)
}

impl Train for EngineTrainer {
    fn begin_job(&mut self, run: &str, spec: &RunSpec) -> Result<(), TrainError> {
        if let Some(limit) = self.memory_limit {
            memory::check_run(spec, limit)?;
        }
        self.check_normalisation(spec)?;
        // The engine's buffers go with the model, and the estimate does not count those of another one.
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

    fn count_records(&mut self, spec: &RunSpec, split: Split) -> Result<Option<u64>, TrainError> {
        if let ModelSpec::Flat { .. } = spec.model {
            return Ok(None);
        }
        self.check_normalisation(spec)?;
        self.reserve_memory(spec, None)?;
        Ok(Some(self.examples.count(spec, split)? as u64))
    }

    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            return self.reserve_memory(spec, None).map(|()| parameters);
        }
        self.check_normalisation(spec)?;
        let examples = self.load(spec, Split::Train)?;
        Ok(self.model(spec, &examples)?.parameters())
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            return Ok(vec![("flat".to_owned(), vec![parameters])]);
        }
        let examples = self.load(spec, Split::Train)?;
        Ok(self.model(spec, &examples)?.named_shapes())
    }

    fn train(&mut self, job: &TrainJob, report: Report<'_>) -> Result<LocalResult, TrainError> {
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(flat(job, self.worker, std::mem::take(&mut self.spare)));
        }
        let examples = self.load(&job.spec, Split::Train)?;
        let worker = self.worker;
        let limit = self.memory_limit;
        let model = self.model(&job.spec, &examples)?;
        if let Some(limit) = limit.filter(|_| model.device().is_some() && job.noisy_steps().is_none()) {
            memory::check_planned_batches(&job.spec, job.round, examples.len(), limit)?;
        }
        Loop { model, examples: &examples, job, worker }.run(report)
    }

    fn open(&mut self, spec: &RunSpec) -> Result<Opened, TrainError> {
        let examples = if let ModelSpec::Flat { .. } = spec.model {
            self.reserve_memory(spec, None)?;
            // A bare vector has no input; any example will do.
            Dataset::of_labels(vec![0])
        } else {
            self.load(spec, Split::Train)?
        };
        let model = self.model(spec, &examples)?;
        let tensor = |spec: &TensorSpec| (spec.name.clone(), spec.shape.iter().map(|n| *n as u64).collect());
        Ok(Opened {
            tensors: model.tensors().iter().map(tensor).collect(),
            initial: model.initial(spec.seed),
            examples: examples.len() as u64,
            ..Opened::default()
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
        self.spare = vector;
    }

    fn evaluate(&mut self, job: &EvaluateJob, report: Report<'_>) -> Result<Scores, TrainError> {
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(Scores::default());
        }
        let examples = self.load(&job.spec, Split::Test)?;
        let model = self.model(&job.spec, &examples)?;
        scores(model, &examples, &job.model, report)
    }

    fn measure(&mut self, job: &EvaluateJob, report: Report<'_>) -> Result<Measured, TrainError> {
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(Measured::default());
        }
        let examples = self.load(&job.spec, Split::Test)?;
        let model = self.model(&job.spec, &examples)?;
        measure(model, &examples, &job.model, report)
    }

    fn details(&mut self, job: &EvaluateJob, report: Report<'_>) -> Result<Details, TrainError> {
        if let ModelSpec::Flat { .. } = job.spec.model {
            return Ok(Details::default());
        }
        let examples = self.load(&job.spec, Split::Test)?;
        let model = self.model(&job.spec, &examples)?;
        details(model, &examples, &job.model, report)
    }
}

/// One local run.
pub(super) struct Loop<'a> {
    pub(super) model: &'a Model,
    pub(super) examples: &'a Dataset,
    pub(super) job: &'a TrainJob,
    worker: u64,
}

impl Loop<'_> {
    fn run(&self, report: Report<'_>) -> Result<LocalResult, TrainError> {
        if self.examples.is_empty() {
            let text = "this worker's share of the data is empty".to_owned();
            // With noise at this worker, a failed local run becomes a zero update, which hides that every record is a blank.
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
            return run_privately(self.job, private, records, report);
        }
        let TrainJob { spec, round, .. } = self.job;
        let due = steps_due(spec, *round, self.examples.len());
        let estimator = spec.local.estimate.map(Estimator::from);
        // A step of one's own has no kernel: the GPU computes its gradients alone.
        let has_kernel = estimator.is_none() && !matches!(self.job.plan.update, Update::Own(_));
        if self.model.device().is_some() && has_kernel {
            return self.run_on_device(due, report);
        }
        admit(self.model, self.job, self.examples.len())?;
        let estimated =
            estimator.map(|by| EstimatedSteps { model: self.model, job: self.job, worker: self.worker, by });
        let mut local_steps = self.walk();
        let mut part = Vec::new();
        let start_loss =
            self.job.plan.start_loss.then(|| self.loss_at(local_steps.weights(), due, report)).transpose()?;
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
                    Some(estimated) => estimated.step(&mut local_steps, &parts, due, report)?,
                };
                done += 1;
                if report(Progress { done: done.into(), due: due.into() }).is_break() {
                    return Err(TrainError::Cancelled);
                }
                if done == due {
                    let run = LocalRun { start_loss, ..local_steps.finish() };
                    return self.finished(run, loss / f64::from(due));
                }
            }
        }
        Err(TrainError::Training("more epochs than can be counted".into()))
    }

    /// Overwrites `grad` by the gradient of the mean loss over the parts of a mini-batch, one after the other;
    /// gives the loss. A mini-batch in one part is as if there were none.
    fn gradient(
        &self,
        w: &[f32],
        parts: &[Batch],
        grad: &mut [f32],
        part: &mut Vec<f32>,
    ) -> Result<f64, TrainError> {
        if let [whole] = parts {
            return Ok(self.model.gradient(w, whole, grad).map_err(training)?.loss);
        }
        let total: u64 = parts.iter().map(|part| part.labels.len() as u64).sum();
        part.resize(grad.len(), 0.0);
        grad.fill(0.0);
        let mut loss = 0.0;
        for batch in parts {
            let outcome = self.model.gradient(w, batch, part).map_err(training)?;
            let share = outcome.predictions as f64 / total.max(1) as f64;
            axpy(grad, share as f32, part);
            loss += share * outcome.loss;
        }
        Ok(loss)
    }

    fn walk(&self) -> LocalSteps {
        LocalSteps::new(&self.job.model, &self.job.plan, step_size(self.job))
    }

    pub(super) fn order(&self, epoch: u64) -> Vec<usize> {
        batch_order(self.job, self.worker, self.examples.len(), epoch)
    }

    pub(super) fn augment(&self, epoch: u64) -> Option<Rng> {
        let parts = [self.job.spec.seed, self.job.round, self.worker, epoch];
        self.job.spec.data.augment.then(|| stream("augment", &parts))
    }

    /// Mean loss over the examples, as they are, before the first of the `due` steps.
    fn loss_at(&self, w: &[f32], due: u32, report: Report<'_>) -> Result<f64, TrainError> {
        let mut sum = 0.0;
        let mut predictions = 0;
        let indices: Vec<usize> = (0..self.examples.len()).collect();
        for batch in indices.chunks(EVALUATION_BATCH) {
            let part = self.examples.batch(batch, None);
            let at = Progress { done: 0, due: due.into() };
            let outcome = answered(self.model, at, report, || self.model.evaluate(w, &part))?;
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

/// Numbers of a step that the run file gives.
pub(crate) fn step_size(job: &TrainJob) -> StepSize {
    let local = &job.spec.local;
    StepSize {
        lr: job.lr,
        weight_decay: local.weight_decay,
        clip: local.clip,
        compat: local.clip_mode == ClipMode::Compat,
    }
}

/// Order in which an epoch goes through a worker's examples.
pub(crate) fn batch_order(job: &TrainJob, worker: u64, examples: usize, epoch: u64) -> Vec<usize> {
    epoch_order(examples, &[seed::derive(job.spec.seed, "batches", &[job.round, worker, epoch])])
}

/// Result of a local run, unless it diverged in its last step.
pub(crate) fn finished(
    job: &TrainJob,
    run: LocalRun,
    examples: usize,
    loss: f64,
) -> Result<LocalResult, TrainError> {
    if !is_finite(&run.end) {
        return Err(diverged(job, "a weight", run.steps));
    }
    Ok(LocalResult { run, examples: examples as u64, loss })
}

pub(crate) fn diverged(job: &TrainJob, what: &str, step: u32) -> TrainError {
    let TrainJob { round, lr, .. } = job;
    TrainError::Training(format!(
        "{what} became infinite or not a number in step {step} of round {round} (learning rate {lr}); a smaller \
         `local.lr` or a `local.clip` may help"
    ))
}

/// Steps of a local run of a round: `steps`, or whole epochs. The last batch of an epoch may be smaller, no example
/// is left out.
pub fn steps_due(spec: &RunSpec, round: u64, examples: usize) -> u32 {
    let epoch = examples.div_ceil(spec.batch(round)).max(1);
    let LocalSpec { steps, epochs, .. } = spec.local;
    steps.unwrap_or_else(|| u32::try_from(epoch).unwrap_or(u32::MAX).saturating_mul(epochs)).max(1)
}

pub(super) fn training(error: impl std::fmt::Display) -> TrainError {
    TrainError::Training(error.to_string())
}

#[cfg(test)]
mod tests;
