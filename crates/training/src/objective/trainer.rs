//! Serves the jobs of a custom model: opens it for a run, restores its state, and retries if its process exits.

use super::{
    ClientData, ModelTensors, Objective, ObjectiveError, RecordLimits, RunContext, SavedModelState,
    TensorInfo, capability_names,
    local_run::{CountedRun, ObjectiveRun, thread_limit},
    private_steps::PrivateRecords,
    stored_states::StoredStates,
};
use crate::{
    DataShard, EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalNoise, LocalResult,
    OfferedModel, ProgressCallback, Train, TrainError, TrainJob,
};
use algorithms::{
    Vector,
    local::{LocalUpdateRule, Probe},
    model_buffers::BUFFERS,
};
use data::{Dataset, Split, partition};
use spec::{ExternalModel, PartitionSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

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
    limits: RecordLimits,
    opened: Option<OpenModel>,
    /// Id of the run that the last job belonged to.
    run: Option<String>,
    /// The round whose model the current job evaluates.
    evaluated_round: Option<u64>,
    /// The model's state after the last completed local run of each run. A peer's only run has no id.
    states: BTreeMap<Option<String>, SavedModelState>,
    /// Where `states` are also stored, in a folder for each run.
    state_folder: Option<PathBuf>,
    /// Distinct records in the last local run.
    records_used: Option<u64>,
    /// The commit of a pretrained model's base, for a run that records none.
    base_commit: Option<String>,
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
    /// Whether the model's state is the one that was last saved for the run.
    has_saved_state: bool,
    /// Whether the model's buffers have been set since it was opened.
    has_buffers: bool,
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
            limits: RecordLimits::default(),
            opened: None,
            run: None,
            evaluated_round: None,
            states: BTreeMap::new(),
            state_folder: None,
            records_used: None,
            base_commit: None,
        }
    }

    /// Sets the shard to train on when a run partitions one data set among workers.
    #[must_use]
    pub fn with_share(self, share: Option<DataShard>) -> Self {
        Self { share, ..self }
    }

    /// Sets the limits of the site's policy that are passed on to the model.
    #[must_use]
    pub fn with_limits(self, limits: RecordLimits) -> Self {
        Self { limits, ..self }
    }

    /// Stores the model's state after each round in this folder, and resumes from there.
    pub fn set_state_folder(&mut self, folder: Option<PathBuf>) {
        self.state_folder = folder;
    }

    /// Sets the commit at which a pretrained model's base is opened if the run records none.
    pub fn pin_base(&mut self, commit: Option<String>) {
        self.base_commit = commit;
    }

    /// Opens the run's model, unless it is already open.
    ///
    /// # Errors
    /// Fails if the model cannot be built or differs from the run's.
    pub fn open_model(&mut self, spec: &RunSpec) -> Result<&ModelTensors, TrainError> {
        let asked = spec.external().ok_or_else(|| {
            let text = "this worker trains only custom models; expected `model.kind = \"custom\"`";
            TrainError::Model(text.into())
        })?;
        let context = RunContext::new(&self.worker, self.run.as_deref(), spec, self.evaluated_round);
        self.objective.set_run_context(context.with_limits(self.limits));
        let is_open = self.objective.is_open()
            && self.opened.as_ref().is_some_and(|open| open.asked == *asked && open.seed == spec.seed);
        if !is_open {
            self.opened = None;
            let anatomy =
                self.objective.open(&asked.at_recorded_commit(self.base_commit.as_deref()), spec.seed)?;
            // The coordinator compares the capabilities of installed models before it assigns a round.
            if spec.pipeline().has_peers() || spec::code::digest(spec).is_some() {
                let can = capability_names(&self.objective);
                spec.check_abilities(&can).map_err(|error| TrainError::Model(error.to_string()))?;
            }
            self.opened = Some(OpenModel {
                asked: asked.clone(),
                seed: spec.seed,
                anatomy,
                first_buffers: None,
                part: None,
                passed_trial: BTreeSet::new(),
                has_saved_state: false,
                has_buffers: false,
            });
        }
        let opened = self.opened.as_ref().expect("the model was just opened");
        Ok(&opened.anatomy)
    }

    /// Returns the underlying model, for requests other than local runs.
    pub fn objective(&mut self) -> &mut O {
        &mut self.objective
    }

    /// Returns the example indices of this worker's shard, if the run partitions the data set.
    fn part(&mut self, spec: &RunSpec) -> Result<Option<Vec<usize>>, TrainError> {
        let (Some(division), Some(share)) = (&spec.data.partition, self.share) else { return Ok(None) };
        let opened = self.opened.as_mut().expect("the model is opened before its shard is selected");
        let seed = spec.partition_seed();
        if let Some((known, by, part)) = &opened.part
            && (known, *by) == (division, seed)
        {
            return Ok(Some(part.clone()));
        }
        let keys =
            if matches!(division, PartitionSpec::Natural {}) { self.objective.natural_keys()? } else { None };
        let all = match keys {
            Some(keys) => Dataset::from_features(0, 1, Vec::new(), vec![0; keys.len()], keys),
            None => Dataset::from_labels(self.objective.labels()?),
        };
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
            match self.attempt_with_state(job, client, report) {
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

    /// Attempts a local run from the state that the run's last completed one left. Simulated clients keep no state,
    /// because any process of the pool may serve them.
    fn attempt_with_state(
        &mut self,
        job: &TrainJob,
        client: ClientData<'_>,
        report: ProgressCallback<'_>,
    ) -> Result<LocalResult, AttemptError> {
        self.open_model(&job.spec)?;
        if client.number.is_some() || job.noisy_steps().is_some() || !self.objective.keeps_state() {
            return self.attempt(job, client, report);
        }
        let stored = self
            .state_folder
            .as_ref()
            .zip(self.run.as_ref())
            .map(|(folder, run)| StoredStates::new(folder, run, &job.spec));
        let is_current =
            self.opened.as_mut().is_some_and(|opened| std::mem::take(&mut opened.has_saved_state));
        match (self.states.get(&self.run), &stored) {
            (Some(state), _) if !is_current => self.objective.load_state(state)?,
            (None, Some(stored)) => self.resume_state(stored, job)?,
            _ => {}
        }
        let trained = self.attempt(job, client, report);
        let trained =
            trained.and_then(|trained| self.save_state(stored.as_ref(), job.round).map(|()| trained));
        if trained.is_err() && !self.states.contains_key(&self.run) {
            // Only opening the model again returns it to its initial state.
            self.opened = None;
        }
        trained
    }

    /// Loads the state that was stored before a restart. A model whose code has changed may reject it.
    fn resume_state(&mut self, stored: &StoredStates, job: &TrainJob) -> Result<(), AttemptError> {
        let Some(state) = stored.load_before(job.round).map_err(|error| state_file_error(&error))? else {
            return Ok(());
        };
        match self.objective.load_state(&state) {
            Ok(()) => drop(self.states.insert(self.run.clone(), state)),
            Err(gone @ ObjectiveError::Gone(_)) => return Err(gone.into()),
            Err(error) => {
                tracing::warn!(%error, "the model rejects its stored state, so its optimiser and schedule start again");
                self.opened = None;
            }
        }
        Ok(())
    }

    fn save_state(&mut self, stored: Option<&StoredStates>, round: u64) -> Result<(), AttemptError> {
        let state = SavedModelState::new()
            .map_err(|error| TrainError::Training(format!("no memory for the model's state: {error}")))?;
        self.objective.save_state(&state)?;
        stored
            .map_or(Ok(()), |stored| stored.save(round, &state))
            .map_err(|error| state_file_error(&error))?;
        self.states.insert(self.run.clone(), state);
        self.opened.iter_mut().for_each(|opened| opened.has_saved_state = true);
        Ok(())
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
        let frozen = super::frozen_weights::keep_frozen(job, self.objective.frozen_ranges())?;
        let job = frozen.as_ref().unwrap_or(job);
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
        if let Some(private) = job.noisy_steps() {
            self.records_used = Some(examples as u64);
            let cores = thread_limit(&self.objective, client);
            let records = PrivateRecords { objective: &mut self.objective, client, count: examples };
            return records.train(job, private, cores, report).map_err(|error| match error {
                TrainError::Training(text) if !self.objective.is_open() => AttemptError::Gone(text),
                other => other.into(),
            });
        }
        let local = ObjectiveRun::new(&mut self.objective, job, client, examples)?;
        let CountedRun { result: mut trained, records_used } =
            if can_step { local.run(report) } else { local.fit(report) }?;
        self.records_used = records_used.map(|count| count.min(examples as u64));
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
        // Peers evaluate by default, so the lack of `evaluate` or of held-out data is not an error for them.
        let is_optional = job.spec.pipeline().has_peers();
        if is_optional && !self.objective.abilities().evaluate {
            return Ok(EvaluationResult::default());
        }
        self.put_buffers(job.buffers.as_ref(), client)?;
        match self.objective.evaluate(&job.model, client, Split::Test) {
            Err(ObjectiveError::Model(_))
                if is_optional && matches!(self.objective.examples(client.number, Split::Test), Ok(0)) =>
            {
                Ok(EvaluationResult::default())
            }
            // Like a built-in model, a pretrained one reports scores only on request.
            Ok(mut metrics) if spec::pretrained::is_pretrained(&job.spec) && !job.spec.evaluation.details => {
                metrics.take_scores();
                Ok(metrics.into())
            }
            result => Ok(result?.into()),
        }
    }

    /// Like [`Train::measure_bounded`], for a client's held-out examples.
    ///
    /// # Errors
    /// Fails if the examples cannot be counted, or `report` cancels.
    pub fn measure_client_bounded(
        &mut self,
        job: &EvaluateJob,
        client: ClientData<'_>,
        layout: &algorithms::evaluation::BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        self.open_model(&job.spec)?;
        let rows = match client.examples {
            Some(rows) => rows.to_vec(),
            None => (0..self.objective.examples(client.number, Split::Test)?).collect(),
        };
        crate::bounded_evaluation::sum_people(rows.chunks(1), layout, report, |row| {
            self.measure_client(job, ClientData { examples: Some(row), ..client })
        })
    }

    /// Sets the open model's buffers for a client. If none are given, a worker keeps those from its last run.
    /// A model that was just opened gets the initial buffers. So does a simulated client, because its process also
    /// serves other clients.
    fn put_buffers(
        &mut self,
        buffers: Option<&Vector>,
        client: ClientData<'_>,
    ) -> Result<(), ObjectiveError> {
        let opened = self.opened.as_mut().expect("buffers are set after the model was opened");
        if opened.anatomy.buffers.is_empty() {
            return Ok(());
        }
        let has_buffers = std::mem::replace(&mut opened.has_buffers, true);
        if let Some(buffers) = buffers {
            return self.objective.put_buffers(buffers);
        }
        if client.number.is_none() && has_buffers {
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

fn state_file_error(error: &std::io::Error) -> TrainError {
    TrainError::Training(format!(
        "the model's optimiser state cannot be stored or read: {}; check the state directory",
        error.kind()
    ))
}

/// Why an attempt at a local run failed.
#[derive(Debug)]
pub(super) enum AttemptError {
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

impl<O: Objective> Train for ObjectiveTrainer<O> {
    fn offers(&self) -> Vec<OfferedModel> {
        vec![OfferedModel { name: self.name.clone(), can: capability_names(&self.objective) }]
    }

    fn begin_job(&mut self, run: &str, _spec: &RunSpec) -> Result<(), TrainError> {
        self.evaluated_round = None;
        if self.run.as_deref() != Some(run) {
            self.opened = None;
            self.run = Some(run.to_owned());
        }
        Ok(())
    }

    fn set_evaluated_round(&mut self, round: u64) {
        self.evaluated_round = Some(round);
    }

    fn release_run(&mut self, run: &str) {
        self.states.remove(&Some(run.to_owned()));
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
        let model = spec.external().map_or_default(|model| model.tensors.clone());
        let anatomy = self.open_model(spec)?;
        Ok(if model.is_empty() { anatomy.trained.iter().map(named).collect() } else { model })
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.records_used = None;
        self.open_model(&job.spec)?;
        let name = self.worker.clone();
        let part = self.part(&job.spec)?;
        let client = ClientData { name: &name, number: None, examples: part.as_deref() };
        self.train_client(job, client, report)
    }

    fn records_used(&self) -> Option<u64> {
        self.records_used
    }

    fn columns_used(&mut self, spec: &RunSpec) -> Option<Vec<String>> {
        self.open_model(spec).ok()?;
        self.objective.columns_used()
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

    fn measure_bounded(
        &mut self,
        job: &EvaluateJob,
        layout: &algorithms::evaluation::BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        let name = self.worker.clone();
        self.measure_client_bounded(
            job,
            ClientData { name: &name, number: None, examples: None },
            layout,
            report,
        )
    }

    fn measure_groups(
        &mut self,
        job: &EvaluateJob,
        groups: usize,
    ) -> Result<Vec<EvaluationResult>, TrainError> {
        let (name, rows) = (self.worker.clone(), self.count_records(&job.spec, Split::Test)?.unwrap_or(0));
        let measure = |rows: &Vec<usize>| {
            self.measure_client(job, ClientData { name: &name, number: None, examples: Some(rows) })
        };
        crate::comparison::row_groups(rows as usize, None, groups).iter().map(measure).collect()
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
