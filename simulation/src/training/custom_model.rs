//! Custom models in a simulation. A small pool of processes serves any number of clients.
//!
//! Processes keep no per-client state. Any process can serve any client, and memory use depends only on the
//! pool size.

use super::site_processes::SiteProcesses;
use algorithms::{Vector, evaluation::Metrics};
use data::{DataInfo, Dataset, Split};
use engine::{EngineError, Model, save_safetensors};
use spec::{ExternalModel, ModelSpec, PartitionSpec, RunSpec, pretrained::is_pretrained};
use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Condvar, Mutex, PoisonError},
};
use training::{
    EvaluateJob, EvaluationResult, LocalResult, StepProgress, TrainError, TrainJob,
    objective::{ClientData, ModelProcess, ModelTensors, Objective, ObjectiveTrainer, TensorInfo},
};

/// A pool of processes that serve a custom model. Each has access to all the data.
#[derive(Debug)]
pub struct CustomModelPool {
    idle: Mutex<Vec<ObjectiveTrainer<ModelProcess>>>,
    returned: Condvar,
    processes: usize,
    /// Replaces the pool if each process has loaded one site's data.
    sites: Option<SiteProcesses>,
}

/// Metadata and initial weights of a custom model, which a simulation needs before its first round.
#[derive(Debug, Clone)]
pub struct CustomModelInfo {
    /// The run specification, completed with the model's tensor layout.
    pub spec: RunSpec,
    /// Weights before any training.
    pub initial: Vector,
    /// Buffers before any training.
    pub buffers: Vector,
    /// Placeholder training examples for partitioning. They carry at most a class label.
    pub train: Dataset,
    /// Held-out examples.
    pub test: Dataset,
    /// Layout of the per-client data sets, if the model provides them.
    natural: Option<PerClientData>,
    architecture: Option<String>,
}

/// Layout of the concatenated per-client data sets.
#[derive(Debug, Clone, Default)]
struct PerClientData {
    /// Start of each client's examples in [`CustomModelInfo::train`].
    begins: Vec<usize>,
    /// Number of each client's held-out examples.
    held_out: Vec<usize>,
}

impl PerClientData {
    /// Returns the index of the data set that holds a row of [`CustomModelInfo::train`].
    fn owner(&self, row: usize) -> usize {
        self.begins.partition_point(|begin| *begin <= row) - 1
    }
}

/// A simulated client, with the indices of its examples in [`CustomModelInfo::train`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientRows<'a> {
    pub(crate) name: &'a str,
    pub(crate) number: usize,
    pub(crate) rows: &'a [usize],
}

impl CustomModelPool {
    /// Creates a pool from running processes.
    ///
    /// # Panics
    /// Panics if `processes` is empty.
    pub fn new(processes: Vec<ObjectiveTrainer<ModelProcess>>) -> Self {
        assert!(!processes.is_empty(), "a model needs a process");
        Self {
            processes: processes.len(),
            idle: Mutex::new(processes),
            returned: Condvar::new(),
            sites: None,
        }
    }

    /// Creates a pool with one named process for each site.
    pub fn for_sites(sites: Vec<(String, ObjectiveTrainer<ModelProcess>)>) -> Self {
        Self {
            processes: sites.len(),
            idle: Mutex::default(),
            returned: Condvar::new(),
            sites: Some(SiteProcesses::new(sites)),
        }
    }

    /// Returns the number of processes, which limits how many clients train in parallel.
    pub fn processes(&self) -> usize {
        self.processes
    }

    /// Returns the ids of the child processes that are not serving a client.
    pub fn idle_process_ids(&self) -> Vec<u32> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.iter_mut().filter_map(|process| process.objective().child_id()).collect()
    }

    /// Returns what the processes have found out about the model's code.
    pub fn notes(&self, spec: &RunSpec) -> Vec<causes::Note> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let pooled = idle.iter_mut().flat_map(|process| process.objective().notes(spec));
        pooled.chain(self.sites.iter().flat_map(|sites| sites.notes(spec))).collect()
    }

    /// Returns the kind of device of the pool's processes, if they report one.
    pub fn device(&self) -> Option<&'static str> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.iter_mut().find_map(|process| process.objective().device())
    }

    /// Returns the name and the kind of device of each site that has its own process and reports one.
    pub fn site_devices(&self) -> Vec<(&str, &'static str)> {
        self.sites.as_ref().map_or_default(SiteProcesses::devices)
    }

    /// Returns whether any process of the open model can train any client with the same result. A custom loop may keep
    /// state that it does not declare.
    pub fn is_stateless(&self) -> bool {
        self.sites.is_none()
            && self.lend(|process| {
                process.objective().abilities().gradient && !process.objective().keeps_state()
            })
    }

    /// Adds a running process to the pool.
    pub fn add(&mut self, process: ObjectiveTrainer<ModelProcess>) {
        self.processes += 1;
        self.idle.get_mut().unwrap_or_else(PoisonError::into_inner).insert(0, process);
    }

    /// Makes the sites forget the run, so that they can train again from the start.
    pub(super) fn start_again(&self) {
        self.sites.iter().for_each(SiteProcesses::start_again);
    }

    /// Returns the name of the site with the data set `number`, if each site has its own process.
    pub(super) fn site_name(&self, number: usize) -> Option<&str> {
        Some(self.sites.as_ref()?.name(number))
    }

    /// Calls `work` with a process that has the client's data.
    fn serve<T>(
        &self,
        client: ClientData<'_>,
        work: impl FnOnce(&mut ObjectiveTrainer<ModelProcess>, ClientData<'_>) -> Result<T, TrainError>,
    ) -> Result<T, TrainError> {
        match &self.sites {
            Some(sites) => sites.serve(client, work),
            None => self.lend(|process| work(process, client)),
        }
    }

    fn lend<T>(&self, work: impl FnOnce(&mut ObjectiveTrainer<ModelProcess>) -> T) -> T {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let mut idle =
            self.returned.wait_while(idle, |idle| idle.is_empty()).unwrap_or_else(PoisonError::into_inner);
        let mut process = idle.pop().expect("the wait ends only when a process is idle");
        drop(idle);
        let done = work(&mut process);
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(process);
        self.returned.notify_one();
        done
    }

    /// Opens the model of a run with `clients` clients.
    ///
    /// # Errors
    /// Fails if the model cannot be created or lacks information that the partition needs.
    pub fn open(&self, spec: &RunSpec, clients: usize) -> Result<CustomModelInfo, TrainError> {
        self.sites.iter().try_for_each(|sites| sites.begin(spec))?;
        let first = ClientData { name: "", number: Some(0), examples: None };
        let (anatomy, mut initial, architecture) = self.serve(first, |process, _| {
            let anatomy = process.open_model(spec)?.clone();
            let model = process.objective();
            Ok((anatomy, model.initial(spec.seed)?, model.architecture().map(str::to_owned)))
        })?;
        let buffers = initial.split_off(anatomy.trained.iter().map(TensorInfo::scalars).sum());
        let (train, natural, test) = match &self.sites {
            Some(sites) => natural(&sites.open(&completed(spec, &anatomy, true))?),
            None => self.lend(|process| -> Result<_, TrainError> {
                process.open_model(spec)?;
                let model = process.objective();
                // A model with per-client data sets fails this request, because it names no client.
                match model.examples(None, Split::Train) {
                    Ok(examples) => divisible(model, spec, examples).map(|[train, test]| (train, None, test)),
                    Err(error) if is_pretrained(spec) => Err(error.into()),
                    Err(_) => {
                        let count = |client| {
                            Ok([
                                model.examples(Some(client), Split::Train)?,
                                model.examples(Some(client), Split::Test)?,
                            ])
                        };
                        Ok(natural(&(0..clients).map(count).collect::<Result<Vec<_>, TrainError>>()?))
                    }
                }
            })?,
        };
        Ok(CustomModelInfo {
            spec: completed(spec, &anatomy, natural.is_some()),
            initial: initial.into(),
            buffers: buffers.into(),
            train,
            test,
            natural,
            architecture,
        })
    }

    /// Runs a client's local training.
    pub(crate) fn train(
        &self,
        model: &CustomModelInfo,
        job: &TrainJob,
        member: ClientRows<'_>,
        go: &mut dyn FnMut(StepProgress) -> ControlFlow<()>,
    ) -> Result<LocalResult, TrainError> {
        let Some(natural) = &model.natural else {
            let client =
                ClientData { name: member.name, number: Some(member.number), examples: Some(member.rows) };
            return self.lend(|process| process.train_client(job, client, go));
        };
        let first =
            *member.rows.first().ok_or_else(|| TrainError::Data("a client without examples".into()))?;
        let number = natural.owner(first);
        let (begin, end) =
            (natural.begins[number], natural.begins.get(number + 1).copied().unwrap_or(model.train.len()));
        // Like a real site, a client with its whole data set gets no list of rows, which would be sent in every round.
        let is_whole = first == begin && member.rows.len() == end - begin;
        let rows: Option<Vec<usize>> =
            (!is_whole).then(|| member.rows.iter().map(|row| row - begin).collect());
        let client = ClientData { name: member.name, number: Some(number), examples: rows.as_deref() };
        match &self.sites {
            Some(sites) => sites.train(job, client, go),
            None => self.lend(|process| process.train_client(job, client, go)),
        }
    }

    /// Evaluates a model on the given `rows` of the shared held-out set, or on all of it. With per-client
    /// data sets, evaluates on all clients' held-out data.
    pub(crate) fn evaluate(
        &self,
        model: &CustomModelInfo,
        job: &EvaluateJob,
        rows: Option<&[usize]>,
    ) -> Result<EvaluationResult, TrainError> {
        let Some(natural) = &model.natural else {
            let data = ClientData { name: "", number: None, examples: rows };
            return self.lend(|process| process.measure_client(job, data));
        };
        let mut all = Metrics::default();
        for (client, _) in natural.held_out.iter().enumerate().filter(|(_, examples)| **examples > 0) {
            all.add(&self.evaluate_client(job, client)?.metrics);
        }
        self.sites.iter().for_each(|sites| sites.report_inexact(&all));
        Ok(all.into())
    }

    /// Returns the bounded sums of a client's held-out records.
    pub(super) fn measure_bounded(
        &self,
        job: &EvaluateJob,
        data: ClientData<'_>,
        layout: &algorithms::evaluation::BoundedLayout,
    ) -> Result<Vec<i64>, TrainError> {
        self.serve(data, |process, data| {
            process.measure_client_bounded(job, data, layout, &mut |_| ControlFlow::Continue(()))
        })
    }

    /// Evaluates a model on some held-out rows of the data set `number`, or of the shared one.
    pub(super) fn evaluate_rows(
        &self,
        job: &EvaluateJob,
        number: Option<usize>,
        rows: &[usize],
    ) -> Result<EvaluationResult, TrainError> {
        self.serve(ClientData { name: "", number, examples: Some(rows) }, |process, data| {
            process.measure_client(job, data)
        })
    }

    /// Evaluates a model on one client's own held-out data set.
    pub(crate) fn evaluate_client(
        &self,
        job: &EvaluateJob,
        client: usize,
    ) -> Result<EvaluationResult, TrainError> {
        let data = ClientData { name: "", number: Some(client), examples: None };
        self.serve(data, |process, data| process.measure_client(job, data))
    }
}

impl CustomModelInfo {
    /// Returns the model's fingerprint of its layers, if it reports one.
    pub fn architecture(&self) -> Option<&str> {
        self.architecture.as_deref()
    }

    /// Returns the data set and the rows of a client's held-out examples. `shared` is its part of the shared ones.
    pub(crate) fn held_out_rows(&self, shard: &Dataset, shared: &Dataset) -> (Option<usize>, Vec<usize>) {
        match self.data_index(shard).zip(self.natural.as_ref()) {
            Some((number, natural)) => (Some(number), (0..natural.held_out[number]).collect()),
            None => (None, shared.rows()),
        }
    }

    /// Returns the index of the data set behind a client's training shard, if each client has its own. Clients are ordered
    /// by size, so this can differ from the client's index.
    pub(super) fn data_index(&self, shard: &Dataset) -> Option<usize> {
        Some(self.natural.as_ref()?.owner(*shard.rows().first()?))
    }
}

/// Serialises a custom model's weights, followed by its buffers, as safetensors.
pub(crate) fn save_with_buffers(
    layout: &ExternalModel,
    values: &[f32],
    mut metadata: BTreeMap<String, String>,
) -> Result<Vec<u8>, EngineError> {
    let names: Vec<&str> = layout.buffers.iter().map(|(name, _)| name.as_str()).collect();
    metadata.insert("buffers".to_owned(), serde_json::json!(names).to_string());
    let whole = ExternalModel { tensors: [&layout.tensors[..], &layout.buffers].concat(), ..layout.clone() };
    // Only tensor names and shapes matter here, so the input shape is arbitrary.
    let info = DataInfo::Features { dimension: 1, classes: 2 };
    save_safetensors(&Model::new(&ModelSpec::External(whole), &info)?, values, &metadata)
}

/// Returns `spec` completed with the model's tensor layout.
fn completed(spec: &RunSpec, anatomy: &ModelTensors, natural: bool) -> RunSpec {
    let mut spec = spec.clone();
    let named = |tensors: &[TensorInfo]| {
        tensors.iter().map(|tensor| (tensor.name.clone(), tensor.shape.clone())).collect()
    };
    if let ModelSpec::External(model) = &mut spec.model {
        model.tensors = named(&anatomy.trained);
        model.buffers = named(&anatomy.buffers);
        model.frozen.clone_from(&anatomy.frozen);
    }
    if natural {
        spec.data.partition = Some(PartitionSpec::Natural {});
    }
    spec
}

/// Builds the shared placeholders for both splits, with labels or clients if the partition needs them.
fn divisible(model: &mut ModelProcess, spec: &RunSpec, examples: usize) -> Result<[Dataset; 2], TrainError> {
    let test = Dataset::from_labels(vec![0; model.examples(None, Split::Test)?]);
    if spec.data.partition == Some(PartitionSpec::Natural {})
        && let Some(clients) = model.natural_clients()?
    {
        let dataset = |of| Dataset::from_clients(clients.names.clone(), of);
        return Ok([dataset(clients.train), clients.held_out.map_or(test, dataset)]);
    }
    let by_class = matches!(
        spec.data.partition,
        Some(PartitionSpec::Dirichlet { .. } | PartitionSpec::Pathological { .. })
    );
    Ok([Dataset::from_labels(if by_class { model.labels()? } else { vec![0; examples] }), test])
}

/// Concatenates placeholders for per-client data sets with these numbers of training and held-out examples. Also
/// returns their offsets, and placeholders for all held-out examples.
fn natural(counts: &[[usize; 2]]) -> (Dataset, Option<PerClientData>, Dataset) {
    let mut found = PerClientData::default();
    let mut owners = Vec::new();
    for (client, [train, held_out]) in (0..).zip(counts) {
        found.begins.push(owners.len());
        owners.extend(std::iter::repeat_n(client, *train));
        found.held_out.push(*held_out);
    }
    let (labels, held_out) = (vec![0; owners.len()], found.held_out.iter().sum());
    (
        Dataset::from_features(0, 1, Vec::new(), labels, owners),
        Some(found),
        Dataset::from_labels(vec![0; held_out]),
    )
}
