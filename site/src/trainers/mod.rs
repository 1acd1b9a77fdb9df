//! Dispatches jobs to the trainer for built-in models or to a custom model's trainer.
//!
//! The trainers hold data for the runs that they serve. A worker does not always learn that a run has ended,
//! so a background thread releases runs that have been idle for a long time.

use crate::{
    Config, DataShard, WorkerError, code::CodeRunner, config::memory::limit_bytes,
    pretrained::PretrainedSite, provider, results,
};
use algorithms::evaluation::EvaluationDetails;
use data::Split;
use engine::cuda::{DeviceError, DeviceSelection, gpus};
use initial_weights::{check_same_base, load_initial_weights};
use platform::{channel::Socket, sync::lock};
use proto::model::InitialModelData;
use spec::{
    RunSpec,
    pretrained::{is_pretrained, protocol::RecordCounts, recorded_commit},
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{
        Arc, Mutex,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};
use training::{
    EngineTrainer, EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalResult, OfferedModel,
    ProgressCallback, Train, TrainError, TrainJob,
    device::CPU,
    memory,
    objective::{ModelProcess, Objective, ObjectiveTrainer, RecordLimits},
};

/// Model name that matches every run with a custom model.
const ANY: &str = "*";
/// Start of the keys of delivered code. A model's name cannot contain a slash.
const DELIVERED: &str = "code/";
/// Time without a job after which a run of a built-in model is released.
const BUILT_IN_IDLE: Duration = Duration::from_mins(15);
/// Idle time for a custom model. It is longer because the process may hold optimiser state, which a slow
/// round must not discard.
const CUSTOM_IDLE: Duration = Duration::from_hours(24);
/// Interval between checks for idle runs.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// A trainer that forwards each call to the trainer for the run's model.
pub struct Trainers {
    pool: Arc<Mutex<TrainerPool>>,
    /// Initial weights that replace those of a peer's model, and the run that they are for.
    first: Option<(Option<RunSpec>, InitialModelData)>,
    /// The thread that releases idle runs, which ends when the sender is dropped. The first job starts it.
    sweeper: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    /// Distinct records in the last local run, as reported by the trainer that performed it.
    records_used: Option<u64>,
}

impl std::fmt::Debug for Trainers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trainers").finish_non_exhaustive()
    }
}

/// The trainers, and the runs for which they may hold data.
struct TrainerPool {
    engine: EngineTrainer,
    custom: BTreeMap<String, ObjectiveTrainer<ModelProcess>>,
    pretrained: PretrainedSite,
    delivered: CodeRunner,
    /// Name and shard of this worker, for the trainers of pretrained models, which are created on demand.
    worker: (String, Option<DataShard>),
    /// Memory limit for a job in bytes.
    memory_limit: u64,
    record_limits: RecordLimits,
    runs: BTreeMap<String, ActiveRun>,
    /// The commit of the base in each of a peer's pretrained runs.
    base_commits: BTreeMap<String, String>,
    /// The folder in which custom models keep their state between rounds.
    model_states: Option<std::path::PathBuf>,
    /// Id and custom model of the run whose job was announced last.
    current: Option<(String, Option<String>)>,
}

struct ActiveRun {
    /// Key of the run's custom model, or `None` for a built-in model.
    model: Option<String>,
    last_used: Instant,
}

impl TrainerPool {
    /// Returns the key of the run's custom model, or `None` for a built-in model. The first job of a pretrained model
    /// creates its trainer.
    fn custom_key(&mut self, spec: &RunSpec) -> Result<Option<String>, TrainError> {
        let Some(model) = spec.external() else { return Ok(None) };
        if spec::code::digest(spec).is_some() {
            let key = self.current.as_ref().and_then(|(run, _)| delivered_key(run, spec));
            let key = key.filter(|key| self.custom.contains_key(key));
            return key
                .map(Some)
                .ok_or_else(|| TrainError::Model("delivered code runs only in a worker's job".into()));
        }
        if is_pretrained(spec) {
            let key = PretrainedSite::process_name(spec);
            if let Entry::Vacant(entry) = self.custom.entry(key.clone()) {
                let process = self.pretrained.start(spec, model, self.memory_limit)?;
                let (worker, share) = &self.worker;
                entry.insert(ObjectiveTrainer::new(&model.name, process, worker).with_share(*share));
            }
            return Ok(Some(key));
        }
        let key = [model.name.as_str(), ANY].into_iter().find(|key| self.custom.contains_key(*key));
        key.map(|key| Some(key.to_owned())).ok_or_else(|| {
            let known = self.custom.keys().cloned().collect::<Vec<_>>().join(", ");
            TrainError::Model(format!("this worker has no model `{}`; known: {known}", model.name))
        })
    }

    fn trainer(&mut self, key: Option<&str>) -> &mut dyn Train {
        match key.and_then(|key| self.custom.get_mut(key)) {
            Some(custom) => custom,
            None => &mut self.engine,
        }
    }

    fn begin_job(&mut self, run: &str, spec: &RunSpec) -> Result<(), TrainError> {
        let key = match delivered_key(run, spec) {
            Some(key) => Some(self.add_delivered(key, run, spec)?),
            None => self.custom_key(spec)?,
        };
        if let Some(custom) = key.as_ref().and_then(|key| self.custom.get_mut(key)) {
            memory::check_run(spec, self.memory_limit)?;
            custom.set_state_folder(self.model_states.clone());
            custom.pin_base(self.base_commits.get(run).cloned());
            let has_other_snapshot = self.pretrained.queries.contains(&spec.data.name)
                && self.current.as_ref().is_some_and(|(last, _)| last != run);
            // Restart the process for a new run, because the worker cannot know what data it has already
            // loaded. A pretrained model also forgets earlier crashes, which its public errors must not reveal.
            if !self.runs.contains_key(run)
                || (is_pretrained(spec) && (has_other_snapshot || !custom.objective().is_open()))
            {
                custom.objective().stop();
            }
        }
        self.current = Some((run.to_owned(), key.clone()));
        self.touch();
        self.trainer(key.as_deref()).begin_job(run, spec)
    }

    /// Creates the trainer for a run's delivered code, unless it exists. The code does not start yet.
    fn add_delivered(&mut self, key: String, run: &str, spec: &RunSpec) -> Result<String, TrainError> {
        if !self.custom.contains_key(&key) {
            // The run's id may have belonged to other code or data before.
            self.release_run(run);
            memory::check_run(spec, self.memory_limit)?;
            let process = self.delivered.process(run, spec).map_err(TrainError::Model)?;
            let (worker, share) = &self.worker;
            let trainer = ObjectiveTrainer::new(ANY, process.with_memory_limit(self.memory_limit), worker);
            self.custom.insert(key.clone(), trainer.with_share(*share).with_limits(self.record_limits));
        }
        Ok(key)
    }

    /// Marks the current job's run as recently used.
    fn touch(&mut self) {
        if let Some((run, model)) = self.current.clone() {
            self.runs.insert(run, ActiveRun { model, last_used: Instant::now() });
        }
    }

    fn release_run(&mut self, run: &str) {
        // A scratch folder may remain from before a restart.
        let Some(ActiveRun { model, .. }) = self.runs.remove(run) else { return self.delivered.release(run) };
        self.trainer(model.as_deref()).release_run(run);
        if let Some(key) = model.as_ref().filter(|key| key.starts_with(DELIVERED)) {
            self.custom.remove(key);
            return self.delivered.release(run);
        }
        let is_needed = self.runs.values().any(|other| other.model == model);
        if let Some(custom) = model.filter(|_| !is_needed).and_then(|key| self.custom.get_mut(&key)) {
            custom.objective().stop();
        }
    }

    fn release_idle(&mut self, now: Instant) {
        let is_idle = |run: &ActiveRun| {
            now.saturating_duration_since(run.last_used)
                >= if run.model.is_some() { CUSTOM_IDLE } else { BUILT_IN_IDLE }
        };
        let idle: Vec<String> =
            self.runs.iter().filter(|(_, run)| is_idle(run)).map(|(id, _)| id.clone()).collect();
        for run in idle {
            tracing::info!(run, "no job for a long time: the run's data are released until its next job");
            self.release_run(&run);
        }
    }

    /// Refuses a local run of a custom training loop whose list of mini-batches does not fit in memory.
    fn check_custom_loop(&mut self, job: &TrainJob) -> Result<(), TrainError> {
        let Some(custom) = self.custom_key(&job.spec)?.and_then(|key| self.custom.get_mut(&key)) else {
            return Ok(());
        };
        custom.open_model(&job.spec)?;
        if custom.objective().abilities().gradient || job.noisy_steps().is_some() {
            return Ok(());
        }
        // Training restarts a process that has ended, and reports any other failure.
        let examples = custom.objective().examples(None, Split::Train).unwrap_or(1);
        memory::check_planned_batches(&job.spec, job.round, examples, self.memory_limit)
    }
}

/// Returns the key of the trainer for a run's delivered code. Runs never share its process or its scratch folder.
fn delivered_key(run: &str, spec: &RunSpec) -> Option<String> {
    Some(format!("{DELIVERED}{run}/{}/{}", spec::code::digest(spec)?, spec.data.name))
}

/// A parent process that started this worker and serves a custom model.
#[derive(Debug)]
pub struct ParentProcess {
    /// Name of the model in run files. `None` matches any name.
    pub model: Option<String>,
    /// Socket connected to the parent process.
    pub line: Socket,
}

impl Trainers {
    /// Starts the processes in `[model]` and waits for their handshakes, so that a broken model is noticed
    /// immediately.
    ///
    /// # Errors
    /// Names the model and its problem.
    pub fn start(config: &Config, parent: Option<ParentProcess>) -> Result<Self, WorkerError> {
        let policy = &config.policy;
        let min_updates = config.secure.as_ref().map_or(0, |secure| secure.least);
        let record_limits = RecordLimits::new(policy.min_records, policy.rows_per_parameter, min_updates);
        let memory_limit =
            limit_bytes(&policy.memory).map_err(|error| WorkerError::Model(error.to_string()))?;
        warn_if_missing(config.device);
        let mut custom = BTreeMap::new();
        let worker = config.name.as_str();
        let mut add = |name: &str, process: ModelProcess| {
            let process =
                process.with_memory_limit(memory_limit).with_device(config.device, config.precision);
            let trainer = ObjectiveTrainer::new(name, process, worker);
            custom.insert(name.to_owned(), trainer.with_share(config.share).with_limits(record_limits));
        };
        for (name, command) in &config.models {
            let mut command = command.clone();
            let link =
                results::model_link(config, name).and_then(|link| link.into_os_string().into_string().ok());
            command.env.extend(link.map(|link| (results::FINAL_MODEL_VARIABLE.to_owned(), link)));
            let process = ModelProcess::start(name, command, config.training_threads());
            add(name, process.map_err(|error| WorkerError::Model(error.to_string()))?);
        }
        if let Some(ParentProcess { model, line }) = parent {
            let name = model.as_deref().unwrap_or(ANY);
            let process = ModelProcess::from_socket(name, line, config.threads);
            add(name, process.map_err(|error| WorkerError::Model(error.to_string()))?);
        }
        let providers = provider::clients(config).map_err(WorkerError::Model)?;
        let engine =
            EngineTrainer::new(config.resources()).with_providers(providers).with_memory_limit(memory_limit);
        let pool = TrainerPool {
            engine,
            custom,
            pretrained: PretrainedSite::new(config),
            delivered: CodeRunner::new(config, Arc::default()),
            worker: (worker.to_owned(), config.share),
            memory_limit,
            record_limits,
            runs: BTreeMap::new(),
            base_commits: BTreeMap::new(),
            model_states: Some(crate::model_states::folder(&config.state_dir)),
            current: None,
        };
        Ok(Self { pool: Arc::new(Mutex::new(pool)), first: None, sweeper: None, records_used: None })
    }

    /// Neither reads nor changes the stored state of custom models, for training outside a run.
    #[must_use]
    pub fn without_stored_states(self) -> Self {
        lock(&self.pool).model_states = None;
        self
    }

    /// Replaces the initial weights of the model that a peer opens for `run` and for runs with the same model and
    /// data set, or for any run if that is `None`.
    #[must_use]
    pub fn with_initial_weights(mut self, run: Option<RunSpec>, weights: Option<InitialModelData>) -> Self {
        self.first = weights.map(|weights| (run, weights));
        self
    }

    fn initial_weights(&self, spec: &RunSpec) -> Option<&InitialModelData> {
        let (run, weights) = self.first.as_ref()?;
        run.as_ref().is_none_or(|run| initial_weights::shares_weights(run, spec)).then_some(weights)
    }

    /// Calls `call` with the trainer for a run.
    fn with<T>(
        &self,
        spec: &RunSpec,
        call: impl FnOnce(&mut dyn Train) -> Result<T, TrainError>,
    ) -> Result<T, TrainError> {
        let mut pool = lock(&self.pool);
        let key = pool.custom_key(spec)?;
        let result = call(pool.trainer(key.as_deref()));
        pool.touch();
        result
    }

    fn start_sweeper(&mut self) {
        let (stop, stopped) = mpsc::channel();
        let pool = Arc::clone(&self.pool);
        let sweep = move || {
            while stopped.recv_timeout(SWEEP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                lock(&pool).release_idle(Instant::now());
            }
        };
        match thread::Builder::new().name("idle-runs".to_owned()).spawn(sweep) {
            Ok(thread) => self.sweeper = Some((stop, thread)),
            Err(error) => tracing::warn!(%error, "no thread to release idle runs; the next job tries again"),
        }
    }
}

/// The GPU is opened only for training, so the owner would otherwise learn of its absence from a declined round.
fn warn_if_missing(device: DeviceSelection) {
    let DeviceSelection::Cuda(ordinal) = device else { return };
    let found = gpus().and_then(|gpus| gpus.into_iter().nth(ordinal).ok_or(DeviceError::Missing(ordinal)));
    if let Err(reason) = found {
        tracing::warn!(
            "`device` is `{device}`, but {reason}; this site cannot train until you fix that or set `auto`"
        );
    }
}

/// Fails once a CUDA error has made the GPU unusable for this process, which would otherwise decline every job.
pub fn check_gpu() -> Result<(), WorkerError> {
    engine::cuda::check_sticky_error().map_err(|error| WorkerError::Training(error.to_string()))
}

impl Drop for Trainers {
    /// Joins the thread, so that the models' processes stop when this value is dropped.
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.sweeper.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the run's trainer")]
impl Train for Trainers {
    fn offers(&self) -> Vec<OfferedModel> {
        lock(&self.pool).custom.values().flat_map(Train::offers).collect()
    }

    fn begin_job(&mut self, run: &str, spec: &RunSpec) -> Result<(), TrainError> {
        if self.sweeper.is_none() {
            self.start_sweeper();
        }
        if let Some(commit) =
            self.initial_weights(spec).and_then(|first| recorded_commit(&first.parts.frozen))
        {
            self.set_base_commit(run, &commit);
        }
        lock(&self.pool).begin_job(run, spec)
    }

    fn set_base_commit(&mut self, run: &str, commit: &str) {
        lock(&self.pool).base_commits.insert(run.to_owned(), commit.to_owned());
    }

    fn record_counts(&mut self, spec: &RunSpec) -> Option<RecordCounts> {
        let mut pool = lock(&self.pool);
        let key = pool.custom_key(spec).ok()??;
        let custom = pool.custom.get_mut(&key)?;
        custom.open_model(spec).ok()?;
        custom.objective().record_counts()
    }

    fn row_tally(&mut self, spec: &RunSpec) -> Option<causes::RowTally> {
        spec.external().is_none().then(|| lock(&self.pool).engine.row_tally(spec)).flatten()
    }

    fn measure_groups(
        &mut self,
        job: &EvaluateJob,
        groups: usize,
    ) -> Result<Vec<EvaluationResult>, TrainError> {
        self.with(&job.spec, |trainer| trainer.measure_groups(job, groups))
    }

    fn interrupt_flag(&self) -> Arc<std::sync::atomic::AtomicBool> {
        Arc::clone(&lock(&self.pool).delivered.interrupt)
    }

    fn code_digest(&mut self, spec: &RunSpec) -> Option<String> {
        let mut pool = lock(&self.pool);
        let key = pool.custom_key(spec).ok()??;
        let own = pool.custom.get_mut(&key)?.objective().code_digest();
        own.filter(|_| spec::code::digest(spec).is_none()).map(str::to_owned)
    }

    fn device(&mut self, spec: &RunSpec) -> Option<&'static str> {
        let mut pool = lock(&self.pool);
        match pool.custom_key(spec).ok()? {
            None => pool.engine.device(spec),
            // The code's own report could carry a secret.
            Some(key) if key.starts_with(DELIVERED) && !pool.delivered.grants_gpu() => Some(CPU),
            Some(key) => pool.custom.get_mut(&key)?.objective().device(),
        }
    }

    fn frozen_hashes(&mut self, spec: &RunSpec) -> Vec<(String, String)> {
        let mut pool = lock(&self.pool);
        let custom = pool.custom_key(spec).ok().flatten().and_then(|key| pool.custom.get_mut(&key));
        custom.and_then(|custom| Some(custom.open_model(spec).ok()?.frozen.clone())).unwrap_or_default()
    }

    fn release_run(&mut self, run: &str) {
        lock(&self.pool).release_run(run);
    }

    fn data_notes(&mut self, spec: &RunSpec) -> Vec<causes::Note> {
        let mut pool = lock(&self.pool);
        let custom = pool.custom_key(spec).ok().flatten().and_then(|key| pool.custom.get_mut(&key));
        let about_code = custom.map(|custom| custom.objective().notes(spec));
        about_code.unwrap_or_else(|| pool.engine.data_notes(spec))
    }

    fn take_data_failure(&mut self) -> Option<causes::Message> {
        lock(&self.pool).engine.take_data_failure()
    }

    fn set_evaluated_round(&mut self, round: u64) {
        lock(&self.pool).custom.values_mut().for_each(|custom| custom.set_evaluated_round(round));
    }

    fn training_examples(&mut self, spec: &RunSpec) -> Result<data::Dataset, TrainError> {
        self.with(spec, |trainer| trainer.training_examples(spec))
    }

    fn held_out_per_class(&mut self, spec: &RunSpec) -> Result<Option<Vec<u64>>, TrainError> {
        self.with(spec, |trainer| trainer.held_out_per_class(spec))
    }

    fn count_records(&mut self, spec: &RunSpec, split: Split) -> Result<Option<u64>, TrainError> {
        self.with(spec, |trainer| trainer.count_records(spec, split))
    }

    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        self.with(spec, |trainer| trainer.prepare(spec))
    }

    fn query_capacity(
        &mut self,
        spec: &RunSpec,
        round: u64,
        evaluates: bool,
    ) -> Result<Option<training::QueryCapacity>, TrainError> {
        self.with(spec, |trainer| trainer.query_capacity(spec, round, evaluates))
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        self.with(spec, |trainer| trainer.tensors(spec))
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.records_used = None;
        lock(&self.pool).check_custom_loop(job)?;
        let (result, records_used) =
            self.with(&job.spec, |trainer| Ok((trainer.train(job, report)?, trainer.records_used())))?;
        self.records_used = records_used;
        Ok(result)
    }

    fn records_used(&self) -> Option<u64> {
        self.records_used
    }

    fn columns_used(&mut self, spec: &RunSpec) -> Option<Vec<String>> {
        self.with(spec, |trainer| Ok(trainer.columns_used(spec))).ok().flatten()
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let mut opened = self.with(spec, |trainer| trainer.open(spec))?;
        if let Some(first) = self.initial_weights(spec) {
            if is_pretrained(spec) {
                check_same_base(first, &opened).map_err(TrainError::Model)?;
            }
            load_initial_weights(first, &mut opened).map_err(TrainError::Model)?;
        }
        Ok(opened)
    }

    fn layers(&mut self, spec: &RunSpec) -> Result<Vec<usize>, TrainError> {
        self.with(spec, |trainer| trainer.layers(spec))
    }

    fn reuse(&mut self, vector: Vec<f32>) {
        lock(&self.pool).engine.reuse(vector);
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        self.with(&job.spec, |trainer| trainer.evaluate(job, report))
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        self.with(&job.spec, |trainer| trainer.measure(job, report))
    }

    fn measure_bounded(
        &mut self,
        job: &EvaluateJob,
        layout: &algorithms::evaluation::BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        self.with(&job.spec, |trainer| trainer.measure_bounded(job, layout, report))
    }

    fn measure_in_detail(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> training::DetailedResult {
        self.with(&job.spec, |trainer| trainer.measure_in_detail(job, report))
    }

    fn details(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationDetails, TrainError> {
        self.with(&job.spec, |trainer| trainer.details(job, report))
    }
}

pub mod initial_weights;
#[cfg(test)]
mod tests;
