//! Local training of built-in models: runs epochs over the worker's examples, with one step per mini-batch.
//!
//! Shuffling and augmentation derive from the run seed, round, worker and epoch. A worker that restarts
//! during a round therefore uploads the same bytes.

mod batch_scores;
mod flat_model;
mod training_loop;

pub use batch_scores::scores;
pub use training_loop::steps_due;
pub(crate) use training_loop::{TrainingLoop, batch_order, diverged, finished, step_size};

use super::{
    EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, ProgressCallback, Train,
    TrainError, TrainJob, TrainerResources,
    black_box::{self, QueryCapacity, RowCounts},
    dataset_cache::DatasetCache,
    details,
    device::{TrainerDevice, built_in_device},
    measure,
    memory::{self, Workload},
};
use algorithms::{evaluation::EvaluationDetails, seed};
use data::{DataInfo, Dataset, MemoryFootprint, Split};
use engine::{Model, ScoreProvider, TensorSpec};
use flat_model::train_flat_model;
use spec::{ModelSpec, RunSpec, schema::Schema};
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
        if spec.model.has_inputs() {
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

    fn data_notes(&mut self, spec: &RunSpec) -> Vec<causes::Note> {
        self.examples.data_notes(spec)
    }

    fn take_data_failure(&mut self) -> Option<causes::Message> {
        self.examples.failure.take()
    }

    fn count_records(&mut self, spec: &RunSpec, split: Split) -> Result<Option<u64>, TrainError> {
        if !spec.model.has_inputs() {
            return Ok(None);
        }
        self.examples.check_normalisation(spec)?;
        self.reserve_memory(spec, None)?;
        Ok(Some(self.examples.count(spec, split)? as u64))
    }

    fn training_examples(&mut self, spec: &RunSpec) -> Result<Dataset, TrainError> {
        self.load(spec, Split::Train)
    }

    fn held_out_per_class(&mut self, spec: &RunSpec) -> Result<Option<Vec<u64>>, TrainError> {
        if !spec.model.has_inputs() {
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

    fn device(&mut self, spec: &RunSpec) -> Option<&'static str> {
        let built = self.model.as_ref().filter(|built| built.spec == spec.model)?;
        Some(built_in_device(&built.model, spec))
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

    fn row_tally(&mut self, spec: &RunSpec) -> Option<causes::RowTally> {
        // With a partition, the worker uses only a shard of its table.
        let reads_all = spec.data.partition.is_none() && spec.model.has_inputs();
        reads_all.then(|| self.load(spec, Split::Train).ok()?.row_tally().cloned()).flatten()
    }

    fn measure_groups(
        &mut self,
        job: &EvaluateJob,
        groups: usize,
    ) -> Result<Vec<EvaluationResult>, TrainError> {
        let report = &mut |_| std::ops::ControlFlow::Continue(());
        self.on_held_out(job, report, |model, examples, w, _| {
            crate::comparison::measure_groups(model, examples, w, groups)
        })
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

pub(super) fn training_error(error: impl std::fmt::Display) -> TrainError {
    TrainError::Training(error.to_string())
}

#[cfg(test)]
mod tests;
