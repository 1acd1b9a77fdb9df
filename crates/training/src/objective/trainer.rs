//! Local training of custom models, with the same example order and the same steps as for built-in models.

use super::{
    ClientData, FitRequest, FitResult, ModelTensors, Objective, ObjectiveError, PlannedSteps,
    PlannedStepsResult, RunMemory, TensorInfo,
    micro_batches::{MicroBatches, StepRequest, gradient_of_parts},
    private_steps::PrivateRecords,
};
use crate::{
    DataShard, EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalNoise, LocalResult,
    OfferedModel, ProgressCallback, StepProgress, Train, TrainError, TrainJob,
    engine_trainer::{batch_order, diverged, finished, step_size},
    steps_due,
    thread_limit::ThreadLimit,
};
use algorithms::{
    LocalRun, Vector, axpy,
    evaluation::{LOSS, Metrics},
    local::{LocalSteps, LocalUpdateRule, Probe},
    model_buffers::BUFFERS,
    seed,
};
use data::{Dataset, Split, partition};
use spec::{ExternalModel, PartitionSpec, RunSpec};
use std::{collections::BTreeSet, sync::Arc};

/// Maximum number of example indices sent in one request.
const MAX_INDICES_PER_REQUEST: usize = 1 << 20;
/// Number of times a local run restarts after the model's process exits, before the round is declined.
const RESTARTS: usize = 3;

/// Trains a custom model on the worker's examples.
#[derive(Debug)]
pub struct ObjectiveTrainer<O> {
    /// Name that runs use for the model. `*` matches any name.
    name: String,
    objective: O,
    /// Name of the worker.
    worker: String,
    share: Option<DataShard>,
    opened: Option<OpenModel>,
    /// Id of the run that the last job belonged to.
    run: Option<String>,
}

/// The model that is open for the most recent run.
#[derive(Debug)]
struct OpenModel {
    asked: ExternalModel,
    seed: u64,
    anatomy: ModelTensors,
    /// Initial values of the buffers, cached on first use.
    first_buffers: Option<Vec<f32>>,
    /// Cached shard of a partitioned data set: the partition scheme, its seed and this worker's example
    /// indices.
    part: Option<(PartitionSpec, u64, Vec<usize>)>,
    /// Clients on whose records the model has passed the DP-SGD trial; `None` is the worker itself.
    passed_trial: BTreeSet<Option<usize>>,
}

impl<O: Objective> ObjectiveTrainer<O> {
    /// Creates a trainer for `worker` that offers the model under `name`. The name `*` serves every run with
    /// a custom model.
    pub fn new(name: &str, objective: O, worker: &str) -> Self {
        Self {
            name: name.to_owned(),
            objective,
            worker: worker.to_owned(),
            share: None,
            opened: None,
            run: None,
        }
    }

    /// Sets the shard to train on when a run partitions one data set among workers.
    #[must_use]
    pub fn with_share(self, share: Option<DataShard>) -> Self {
        Self { share, ..self }
    }

    /// Opens the run's model, unless it is already open.
    ///
    /// # Errors
    /// Fails if the model cannot be built or differs from the run's.
    pub fn open_model(&mut self, spec: &RunSpec) -> Result<&ModelTensors, TrainError> {
        let asked = spec.external().ok_or_else(|| {
            let text = "this worker trains only custom models; expected `model.kind = \"external\"`";
            TrainError::Model(text.into())
        })?;
        let is_open = self.objective.is_open()
            && self.opened.as_ref().is_some_and(|open| open.asked == *asked && open.seed == spec.seed);
        if !is_open {
            self.opened = None;
            let anatomy = self.objective.open(asked, spec.seed)?;
            self.opened = Some(OpenModel {
                asked: asked.clone(),
                seed: spec.seed,
                anatomy,
                first_buffers: None,
                part: None,
                passed_trial: BTreeSet::new(),
            });
        }
        let opened = self.opened.as_ref().expect("was just opened");
        Ok(&opened.anatomy)
    }

    /// Returns the underlying model, for requests other than local runs.
    pub fn objective(&mut self) -> &mut O {
        &mut self.objective
    }

    /// Returns the example indices of this worker's shard, if the run partitions the data set.
    fn part(&mut self, spec: &RunSpec) -> Result<Option<Vec<usize>>, TrainError> {
        let (Some(division), Some(share)) = (&spec.data.partition, self.share) else { return Ok(None) };
        let opened = self.opened.as_mut().expect("a part is asked for after the model was opened");
        let seed = spec.partition_seed();
        if let Some((known, by, part)) = &opened.part
            && (known, *by) == (division, seed)
        {
            return Ok(Some(part.clone()));
        }
        let all = Dataset::from_labels(self.objective.labels()?);
        let parts = partition(&all, division, share.of, seed);
        let parts = parts.map_err(|error| TrainError::Data(error.to_string()))?;
        let part = parts.into_iter().nth(share.index);
        opened.part = part.clone().map(|part| (division.clone(), seed, part));
        Ok(part)
    }

    /// Performs a client's local run, restarting it if the model's process exits.
    ///
    /// # Errors
    /// Same as [`Train::train`].
    pub fn train_client(
        &mut self,
        job: &TrainJob,
        client: ClientData<'_>,
        report: ProgressCallback<'_>,
    ) -> Result<LocalResult, TrainError> {
        let mut restarts = 0;
        loop {
            match self.attempt(job, client, report) {
                Ok(result) => return Ok(result),
                Err(AttemptError::Failed(error)) => return Err(error),
                Err(AttemptError::Gone(text)) if restarts == RESTARTS => {
                    return Err(TrainError::Training(text));
                }
                Err(AttemptError::Gone(text)) => {
                    restarts += 1;
                    tracing::warn!(round = job.round, text, "restarting the local run");
                }
            }
        }
    }

    fn attempt(
        &mut self,
        job: &TrainJob,
        client: ClientData<'_>,
        report: ProgressCallback<'_>,
    ) -> Result<LocalResult, AttemptError> {
        let has_buffers = !self.open_model(&job.spec)?.buffers.is_empty();
        let examples = match client.examples {
            Some(examples) => examples.len(),
            None => self.objective.examples(client.number, Split::Train)?,
        };
        if examples == 0 {
            return Err(TrainError::Data("this worker has no examples to train on".into()).into());
        }
        if job.spec.local.accumulate > 1 && !matches!(job.plan.probe, Probe::Here | Probe::Fixed(_)) {
            let kind = &job.spec.algorithm.kind;
            let text = format!(
                "`{kind}` computes two gradients per batch, so batches cannot be split; remove `local.accumulate`"
            );
            return Err(TrainError::Model(text).into());
        }
        let can_step = self.objective.abilities().gradient;
        if let LocalUpdateRule::Own(step) = &job.plan.update
            && !step.shown().is_empty()
        {
            self.objective.show(step.shown())?;
        }
        if let Some(private) = job.noisy_steps() {
            self.require_trial(private, client, examples)?;
        }
        self.put_buffers(job.buffers.as_ref(), client)?;
        let local = ObjectiveRun { objective: &mut self.objective, job, client, examples };
        if let Some(private) = job.noisy_steps() {
            let cores = local.cores();
            let records = PrivateRecords { objective: local.objective, client, count: examples };
            return records.train(job, private, cores, report).map_err(|error| match error {
                TrainError::Training(text) if !self.objective.is_open() => AttemptError::Gone(text),
                other => other.into(),
            });
        }
        let mut trained = if can_step { local.run(report) } else { local.fit() }?;
        if has_buffers {
            let buffers = Arc::new(self.objective.take_buffers()?);
            trained.run.carried.insert(BUFFERS.to_owned(), buffers);
        }
        Ok(trained)
    }

    /// Runs the DP-SGD trial, unless the open model has passed it for this client. Overwrites the model's buffers.
    fn require_trial(
        &mut self,
        private: &LocalNoise,
        client: ClientData<'_>,
        count: usize,
    ) -> Result<(), ObjectiveError> {
        let opened = self.opened.as_mut().expect("the model is opened before its trial");
        if opened.passed_trial.contains(&client.number) {
            return Ok(());
        }
        let mut initial = self.objective.initial(opened.seed)?;
        initial.truncate(opened.anatomy.trained.iter().map(TensorInfo::scalars).sum());
        PrivateRecords { objective: &mut self.objective, client, count }.trial(&initial, private.key())?;
        opened.passed_trial.insert(client.number);
        Ok(())
    }

    /// Evaluates a model on a client's held-out examples.
    ///
    /// # Errors
    /// Same as [`Train::evaluate`].
    pub fn measure_client(
        &mut self,
        job: &EvaluateJob,
        client: ClientData<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        self.open_model(&job.spec)?;
        self.put_buffers(job.buffers.as_ref(), client)?;
        Ok(self.objective.evaluate(&job.model, client, Split::Test)?.into())
    }

    /// Sets the open model's buffers for a client. If none are given, a worker keeps those from its last run.
    /// A simulated client gets the initial buffers, because its process also serves other clients.
    fn put_buffers(
        &mut self,
        buffers: Option<&Vector>,
        client: ClientData<'_>,
    ) -> Result<(), ObjectiveError> {
        let opened = self.opened.as_mut().expect("buffers are set after the model was opened");
        if opened.anatomy.buffers.is_empty() {
            return Ok(());
        }
        if let Some(buffers) = buffers {
            return self.objective.put_buffers(buffers);
        }
        if client.number.is_none() {
            return Ok(());
        }
        let first = match &mut opened.first_buffers {
            Some(first) => first,
            none => {
                let trained: usize = opened.anatomy.trained.iter().map(TensorInfo::scalars).sum();
                none.insert(self.objective.initial(opened.seed)?.split_off(trained))
            }
        };
        self.objective.put_buffers(first)
    }
}

/// Why an attempt at a local run failed.
#[derive(Debug)]
enum AttemptError {
    /// The model's process exited, so the run can be retried.
    Gone(String),
    Failed(TrainError),
}

impl From<TrainError> for AttemptError {
    fn from(error: TrainError) -> Self {
        Self::Failed(error)
    }
}

impl From<ObjectiveError> for AttemptError {
    fn from(error: ObjectiveError) -> Self {
        match error {
            ObjectiveError::Gone(text) => Self::Gone(text),
            other => Self::Failed(other.into()),
        }
    }
}

impl From<ObjectiveError> for TrainError {
    fn from(error: ObjectiveError) -> Self {
        match error {
            ObjectiveError::Data(text) => Self::Data(text),
            ObjectiveError::Model(text) => Self::Model(text),
            ObjectiveError::Training(text) | ObjectiveError::Gone(text) => Self::Training(text),
            ObjectiveError::Cancelled => Self::Cancelled,
        }
    }
}

/// A local run of a custom model in progress.
struct ObjectiveRun<'a, O> {
    objective: &'a mut O,
    job: &'a TrainJob,
    client: ClientData<'a>,
    examples: usize,
}

impl<O: Objective> ObjectiveRun<'_, O> {
    /// Returns an epoch's mini-batches as indices into the data set.
    fn epoch(&self, epoch: u64) -> Vec<Vec<usize>> {
        let job = self.job;
        let mut order = batch_order(job, seed::hash_name(self.client.name), self.examples, epoch);
        if let Some(own) = self.client.examples {
            for example in &mut order {
                *example = own[*example];
            }
        }
        order.chunks(job.spec.batch(job.round)).map(<[usize]>::to_vec).collect()
    }

    fn begin(&mut self, epoch: u64, batches: &[Vec<usize>]) -> Result<(), ObjectiveError> {
        let seed = epoch_seed(self.job, seed::hash_name(self.client.name), epoch);
        self.objective.begin(self.client.number, batches, seed)
    }

    /// Returns the thread limit for optimiser steps. It is the model's limit if it has one. Otherwise a
    /// simulated client gets one thread and a worker gets all.
    fn cores(&self) -> ThreadLimit {
        let unnamed = || if self.client.number.is_some() { 1 } else { rayon::current_num_threads() };
        ThreadLimit(self.objective.threads().unwrap_or_else(unnamed))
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

    fn run(mut self, report: ProgressCallback<'_>) -> Result<LocalResult, AttemptError> {
        let job = self.job;
        let due = steps_due(&job.spec, job.round, self.examples);
        let is_short = due as usize * job.spec.batch(job.round) <= MAX_INDICES_PER_REQUEST;
        // The process cannot run a custom algorithm's steps, so it is only asked for gradients.
        let is_known = !matches!(job.plan.update, LocalUpdateRule::Own(_));
        if is_short && is_known && job.spec.local.accumulate <= 1 && self.objective.can_walk() {
            return self.run_planned_steps(due, report);
        }
        let memory = self.memory()?;
        let mut local_steps = LocalSteps::with_memory(&job.model, &job.plan, step_size(job), memory);
        let cores = self.cores();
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
        for epoch in 0.. {
            let mut batches = self.epoch(epoch);
            batches.truncate((due - done) as usize);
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
                if report(StepProgress { done: done.into(), due: due.into() }).is_break() {
                    return Err(TrainError::Cancelled.into());
                }
            }
            if done == due {
                break;
            }
        }
        let run = LocalRun { start_loss, ..local_steps.finish() };
        Ok(finished(job, run, self.examples, loss / f64::from(due))?)
    }

    /// Returns the weights before the first step.
    fn start(&self) -> Vec<f32> {
        let mut start = self.job.model.as_ref().clone();
        if let Some(offset) = &self.job.plan.offset {
            axpy(&mut start, 1.0, offset);
        }
        start
    }

    /// Returns the first `due` mini-batches, across epochs.
    fn batches(&self, due: u32) -> Vec<Vec<usize>> {
        (0..).flat_map(|epoch| self.epoch(epoch)).take(due as usize).collect()
    }

    /// Has the model execute all steps in one request.
    fn run_planned_steps(self, due: u32, report: ProgressCallback<'_>) -> Result<LocalResult, AttemptError> {
        let job = self.job;
        let is_moved = job.plan.offset.is_some();
        let start = if is_moved { Arc::new(self.start()) } else { Arc::clone(&job.model) };
        let mut start_loss = None;
        if job.plan.start_loss {
            start_loss = Some(mean_loss(&self.objective.evaluate(&start, self.client, Split::Train)?)?);
        }
        let batches = self.batches(due);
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
        if report(StepProgress { done: due.into(), due: due.into() }).is_break() {
            return Err(TrainError::Cancelled.into());
        }
        let reach = job.plan.update.effective_steps(steps);
        let run = LocalRun { start_loss, carried, reach, ..LocalRun::new(start, end, steps, size.lr) };
        Ok(finished(job, run, self.examples, loss)?)
    }

    /// Runs the model's custom training loop. The algorithm only sets the initial weights and uses the final
    /// ones.
    fn fit(mut self) -> Result<LocalResult, AttemptError> {
        let job = self.job;
        job.spec.check_custom_loop().map_err(|error| TrainError::Model(error.to_string()))?;
        let start = self.start();
        let due = steps_due(&job.spec, job.round, self.examples);
        let batches = self.batches(due);
        self.begin(0, &batches)?;
        let mut end = start.clone();
        let FitResult { steps, loss } =
            self.objective.fit(&mut end, FitRequest { round: job.round, lr: job.lr })?;
        let run = LocalRun::new(Arc::new(start), end, steps.unwrap_or(due).max(1), job.lr);
        if loss.is_some_and(|loss| !loss.is_finite()) {
            return Err(diverged(job, "the loss", run.steps).into());
        }
        Ok(finished(job, run, self.examples, loss.unwrap_or(f64::NAN))?)
    }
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

impl<O: Objective> Train for ObjectiveTrainer<O> {
    fn offers(&self) -> Vec<OfferedModel> {
        vec![OfferedModel { name: self.name.clone(), can: self.objective.abilities().names() }]
    }

    fn begin_job(&mut self, run: &str, _spec: &RunSpec) -> Result<(), TrainError> {
        if self.run.as_deref() != Some(run) {
            self.opened = None;
            self.run = Some(run.to_owned());
        }
        Ok(())
    }

    fn release_run(&mut self, run: &str) {
        if self.run.as_deref() == Some(run) {
            self.opened = None;
            self.run = None;
        }
    }

    fn count_records(&mut self, spec: &RunSpec, split: Split) -> Result<Option<u64>, TrainError> {
        self.open_model(spec)?;
        if split == Split::Train
            && let Some(part) = self.part(spec)?
        {
            return Ok(Some(part.len() as u64));
        }
        match self.objective.examples(None, split) {
            Ok(count) => Ok(Some(count as u64)),
            Err(ObjectiveError::Model(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError> {
        let anatomy = self.open_model(spec)?;
        Ok(anatomy.trained.iter().map(TensorInfo::scalars).sum())
    }

    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        let named = |tensor: &TensorInfo| (tensor.name.clone(), tensor.shape.clone());
        let model = spec.external().map(|model| model.tensors.clone()).unwrap_or_default();
        let anatomy = self.open_model(spec)?;
        Ok(if model.is_empty() { anatomy.trained.iter().map(named).collect() } else { model })
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.open_model(&job.spec)?;
        let name = self.worker.clone();
        let part = self.part(&job.spec)?;
        let client = ClientData { name: &name, number: None, examples: part.as_deref() };
        self.train_client(job, client, report)
    }

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let ModelTensors { trained, buffers, frozen } = self.open_model(spec)?.clone();
        let named = |tensor: &TensorInfo| {
            (tensor.name.clone(), tensor.shape.iter().map(|length| *length as u64).collect())
        };
        let mut initial = self.objective.initial(spec.seed)?;
        let first_buffers = initial.split_off(trained.iter().map(TensorInfo::scalars).sum());
        Ok(InitialModel {
            tensors: trained.iter().map(named).collect(),
            initial,
            examples: self.objective.examples(None, Split::Train)? as u64,
            buffers: buffers.iter().map(named).collect(),
            first_buffers,
            frozen,
        })
    }

    fn layers(&mut self, spec: &RunSpec) -> Result<Vec<usize>, TrainError> {
        Ok(self.tensors(spec)?.iter().map(|(_, shape)| shape.iter().product()).collect())
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        Ok(self.measure(job, report)?.scores)
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        _report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        let name = self.worker.clone();
        self.measure_client(job, ClientData { name: &name, number: None, examples: None })
    }
}
