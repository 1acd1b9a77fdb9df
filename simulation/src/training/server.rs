//! The coordinator side of a simulation: the server's vectors, the open round's updates and the run record.
//! It uses the real coordinator's store.

use super::{
    STEP_MS, SimulatedRoundMetrics, SimulationError, SimulationSetup, StopSignal,
    absent::ExcludedClients,
    best::{best_digests, load_best},
    byzantine::ByzantineClients,
    client_index, client_name,
    evaluator::Evaluator,
    metrics_file::MetricsFile,
    participation::{self, read_participation},
    private::{self, SimulatedLedger},
    query_cost::check_query_budget,
    round::AsyncCheckpoint,
    secrets::Secrets,
    shards::{ClientShards, noise_of},
    states::ClientStates,
    stragglers::slowness,
};
use crate::snapshot::CheckpointSchedule;
use algorithms::{
    Algorithm, MODEL, Vector, Vectors, average::AverageKind, compress::UploadCodec, custom::ServerStep,
    model_buffers::BUFFERS, personal::PersonalLayers,
};
use coordinator::{
    LocalAggregator,
    closing::digests,
    private::PrivateAggregator,
    store::{RunRecord, Store},
};
use data::Dataset;
use engine::{Model, save_safetensors};
use platform::files;
use privacy::ClipNorm;
use proto::digest::Digest;
use spec::{ModelSpec, RunSpec, plan::RunPlan};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};
use training::{NoiseShareEncoder, PrivacyPlan, model_for, steps_of_round};

/// Name of the checkpoint folder, which is removed when the simulation finishes.
pub(crate) const STATE: &str = "state";
const CLIENTS: &str = "clients";
const STORE: &str = "store";

/// State of the simulated coordinator.
#[derive(Debug)]
pub(super) struct SimulatedCoordinator<'a> {
    pub(super) plan: &'a RunPlan,
    pub(super) spec: Arc<RunSpec>,
    /// Metadata about the data and network, written to exported model files.
    pub(super) notes: BTreeMap<String, String>,
    pub(super) algorithm: &'a dyn Algorithm,
    pub(super) model: &'a Model,
    pub(super) shares: &'a ClientShards,
    pub(super) evaluator: Evaluator<'a>,
    pub(super) store: &'a Store,
    pub(super) states: &'a Mutex<ClientStates>,
    pub(super) record: RunRecord,
    pub(super) vectors: Vectors,
    /// The model and buffers of the best round so far, if the run tracks it.
    pub(super) best: Vectors,
    pub(super) aggregator: LocalAggregator,
    pub(super) attackers: Option<ByzantineClients>,
    /// Each client's step time, as a multiple of the standard step time.
    slowness: Vec<f64>,
    /// The checkpoint folder.
    pub(super) folder: PathBuf,
    pub(super) ledger: Option<SimulatedLedger<'a>>,
    pub(super) secrets: &'a Secrets,
    /// The plan of a run whose clients add noise.
    pub(super) noise_plan: Option<&'a privacy::NoisePlan>,
    pub(super) metrics: MetricsFile<SimulatedRoundMetrics>,
    pub(super) bytes: (u64, u64),
    pub(super) participation: summary::Participation,
    /// Clients that were put into quarantine since the last checkpoint.
    pub(super) quarantined: Vec<String>,
    pub(super) stop: StopSignal,
    /// External implementation of a custom algorithm's server step.
    pub(super) beside: Option<&'a dyn ServerStep>,
}

/// Resources that are opened before the client threads start.
#[derive(Debug)]
pub(super) struct SimulationResources {
    plan: RunPlan,
    algorithm: Arc<dyn Algorithm>,
    pub(super) packing: Option<UploadCodec>,
    pub(super) own: Option<PersonalLayers>,
    pub(super) model: Model,
    pub(super) shares: ClientShards,
    held_out: Option<ClientShards>,
    pub(super) store: Store,
    pub(super) states: Mutex<ClientStates>,
    pub(super) privacy_plan: Option<Arc<PrivacyPlan>>,
    pub(super) secrets: Secrets,
    mechanism: Option<Arc<PrivateAggregator>>,
    pub(super) maker: Option<NoiseShareEncoder>,
    record: RunRecord,
    vectors: Vectors,
    best: Vectors,
    /// Held-out examples, with the run's feature noise applied.
    test: Option<Dataset>,
}

impl SimulationResources {
    /// Validates the setup, partitions the data and loads any checkpoint.
    pub(super) fn new(
        setup: &SimulationSetup,
        plan: RunPlan,
        paused: Option<&AsyncCheckpoint>,
        absent: &ExcludedClients,
        weights: Option<&Vector>,
    ) -> Result<Self, SimulationError> {
        let SimulationSetup { spec, clients, train, .. } = setup;
        let wrong = |text: String| SimulationError::Setup(text);
        if *clients == 0 {
            return Err(wrong("0 clients, expected at least 1".into()));
        }
        if spec.data.noise > 0.0 && setup.placement.label().is_some() {
            return Err(SimulationError::key(
                "data.noise",
                "the CPU adds it to the inputs; expected `--device cpu`",
            ));
        }
        let model = model_for(spec, train).map_err(|error| wrong(error.to_string()))?;
        let mut model = model.with_placement(&setup.placement);
        if let Some(answers) = &setup.answers {
            model = model.with_provider(Arc::clone(answers));
        }
        let plan = plan.with_layout(&model.named_shapes())?;
        let Some(algorithm) = plan.algorithm().cloned() else {
            return Err(wrong(format!(
                "the run is of the kind `{}`, expected federated training",
                plan.kind().name()
            )));
        };
        let mut shares = ClientShards::from_spec(spec, train, *clients)?;
        if let Some(attackers) = ByzantineClients::from_spec(spec, *clients, train)? {
            shares.flip(attackers.flipped());
        }
        let mechanism = private::aggregator(&plan, *clients, model.parameters())?.map(Arc::new);
        let made = NoiseShareEncoder::for_run(plan.spec(), algorithm.as_ref(), model.parameters());
        let maker = made.map_err(|error| wrong(error.to_string()))?;
        if plan.pipeline().is_asynchronous() && paused.is_none() {
            remove_state(&setup.folder)?;
        }
        let folder = setup.folder.join(STATE);
        std::fs::create_dir_all(&folder).map_err(|error| SimulationError::file(&folder, error))?;
        let store = Store::open(&folder.join(STORE))?;
        let own = recorded_spec(spec);
        let same = |record: &RunRecord| {
            record.spec == own && record.members.len() == members(*clients, absent).count()
        };
        let known = store.runs()?.pop().filter(same);
        let secrets = Secrets::open(setup, &folder, known.is_some())?;
        let (mut record, vectors) = if let Some(paused) = paused {
            paused.server()
        } else if let Some(record) = known {
            let read = |(name, digest): (&String, &Digest)| {
                Ok((name.clone(), store.blobs().get(*digest, Vec::new)?))
            };
            let vectors = record.vectors.iter().map(read).collect::<Result<_, SimulationError>>()?;
            (record, vectors)
        } else {
            let (mut record, vectors) = fresh(setup, &model, algorithm.as_ref(), absent, weights)?;
            record.privacy =
                mechanism.as_ref().map(|mechanism| private::start(mechanism, &secrets)).transpose()?;
            (record, vectors)
        };
        // The traffic calculation reads the lengths of the vectors from the record.
        record.set_vectors(&vectors, record.vectors.clone());
        let packing = spec.packing(algorithm.as_ref(), &model.named_shapes())?;
        let own = spec.personal_tensors(&model.named_shapes())?;
        let stateful = spec.has_client_state(algorithm.as_ref());
        let counted = if stateful { counted(&record) } else { BTreeMap::new() };
        let kind = &spec.algorithm.kind;
        let states = Mutex::new(ClientStates::open(folder.join(CLIENTS), kind, &counted, setup.memory)?);
        let privacy_plan = PrivacyPlan::from_plan(&plan, model.parameters())?.map(Arc::new);
        let test = setup.test.clone().map(|test| match noise_of(spec, *clients) {
            Some(noise) => test.with_noise(noise),
            None => test,
        });
        Ok(Self {
            best: load_best(&record, paused, &store)?,
            algorithm,
            packing,
            own,
            model,
            shares,
            held_out: test.as_ref().and_then(|test| ClientShards::divide_held_out(setup, test)),
            test,
            store,
            states,
            privacy_plan,
            secrets,
            mechanism,
            plan,
            maker,
            record,
            vectors,
        })
    }

    /// Fails if the query budget does not cover the remaining rounds. A new simulation then leaves no checkpoint.
    pub(super) fn check_query_budget(
        &self,
        setup: &SimulationSetup,
        absent: &ExcludedClients,
    ) -> Result<(), SimulationError> {
        let checked = check_query_budget(setup, &self.shares, absent, self.record.round);
        if checked.is_err() && self.record.round == 0 {
            remove_state(&setup.folder)?;
        }
        checked
    }

    /// Creates the simulated coordinator, which borrows these resources.
    pub(super) fn server<'a>(
        &'a self,
        setup: &'a SimulationSetup,
    ) -> Result<SimulatedCoordinator<'a>, SimulationError> {
        let record = self.record.clone();
        let spec = Arc::clone(self.plan.spec());
        let algorithm = self.algorithm.as_ref();
        let folder = setup.folder.join(STATE);
        let evaluator = Evaluator {
            spec: Arc::clone(&spec),
            algorithm,
            model: &self.model,
            shares: &self.shares,
            test: self.test.as_ref(),
            held_out: self.held_out.as_ref(),
            threads: setup.threads.max(1),
            states: &self.states,
            own: self.own.as_ref(),
            trained_by: setup.own.as_deref(),
        };
        Ok(SimulatedCoordinator {
            plan: &self.plan,
            spec,
            notes: setup.spec.model_metadata_with(setup.train.schema()),
            algorithm,
            model: &self.model,
            shares: &self.shares,
            evaluator,
            store: &self.store,
            states: &self.states,
            vectors: self.vectors.clone(),
            best: self.best.clone(),
            aggregator: LocalAggregator::new(
                self.plan.clone(),
                &record,
                self.mechanism.clone(),
                folder.clone(),
            )?,
            attackers: ByzantineClients::from_spec(&setup.spec, setup.clients, &setup.train)?,
            slowness: slowness(&setup.spec, setup.clients),
            folder,
            ledger: self
                .mechanism
                .as_ref()
                .map(|mechanism| SimulatedLedger::open(mechanism, &setup.folder, &record))
                .transpose()?,
            secrets: &self.secrets,
            noise_plan: self.privacy_plan.as_deref().map(PrivacyPlan::numbers),
            metrics: MetricsFile::open(&setup.folder, record.round)?,
            participation: if record.round > 0 {
                read_participation(&setup.folder)
            } else {
                summary::Participation::default()
            },
            record,
            bytes: (0, 0),
            quarantined: Vec::new(),
            stop: setup.stop.clone(),
            beside: None,
        })
    }
}

/// Returns the run file without the keys that do not affect a simulation's models.
pub(super) fn recorded_spec(spec: &RunSpec) -> RunSpec {
    RunSpec { download: spec.download, ..spec.for_workers() }
}

fn counted(record: &RunRecord) -> BTreeMap<usize, u64> {
    record.committed.iter().filter_map(|(name, round)| Some((client_index(name)?, *round))).collect()
}

/// Returns the names of the participating clients.
fn members(clients: usize, absent: &ExcludedClients) -> impl Iterator<Item = String> {
    (0..clients).filter(|client| !absent.contains(client)).map(client_name)
}

/// Builds the initial run record and vectors, as the coordinator does on submission. `weights` overrides the
/// initial weights.
fn fresh(
    setup: &SimulationSetup,
    model: &Model,
    algorithm: &dyn Algorithm,
    absent: &ExcludedClients,
    weights: Option<&Vector>,
) -> Result<(RunRecord, Vectors), SimulationError> {
    let SimulationSetup { spec, clients, .. } = setup;
    let own = setup.own.as_deref().map(|(_, own)| (own.initial.to_vec(), own.buffers.to_vec()));
    let initial = || weights.map_or_else(|| model.initial_weights(spec.seed), |weights| weights.to_vec());
    let (weights, buffers) = own.unwrap_or_else(|| (initial(), Vec::new()));
    let vectors = spec.initial_server_state(algorithm, weights, buffers);
    let vectors = vectors.map_err(|error| SimulationError::Setup(error.to_string()))?;
    let record = RunRecord {
        id: spec.name.clone(),
        // Clients never leave a simulation, so no older states are retained.
        spec: recorded_spec(spec),
        tensors: model.named_shapes(),
        vectors: digests(&vectors),
        length: vectors[MODEL].len() as u64,
        // All clients are members from the first round, as with a coordinator that waits for all workers.
        members: members(*clients, absent).collect(),
        population_before: members(*clients, absent).count(),
        ..RunRecord::accepted(1, spec.clone())
    };
    Ok((record, vectors))
}

impl SimulatedCoordinator<'_> {
    pub(super) fn is_asynchronous(&self) -> bool {
        self.plan.pipeline().is_asynchronous()
    }

    /// Returns the norm to which clients clip their updates, if the coordinator adds the noise.
    pub(super) fn clip_norm(&self) -> Option<ClipNorm> {
        self.record.privacy.as_ref().filter(|_| self.spec.has_central_noise()).map(|state| state.norm)
    }

    pub(super) fn states(&self) -> std::sync::MutexGuard<'_, ClientStates> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the virtual milliseconds until the update of a newly assigned client arrives.
    pub(super) fn duration(&mut self, client: usize, round: u64) -> u64 {
        let time = |client| {
            let steps = if let ModelSpec::Flat { .. } = self.spec.model {
                1
            } else {
                let examples = self.shares.size(client);
                u64::from(steps_of_round(&self.spec, self.algorithm, round, examples))
            };
            ((steps * STEP_MS) as f64 * self.slowness[client]).ceil() as u64
        };
        let own = time(client);
        if !self.attackers.as_mut().is_some_and(|attackers| attackers.record_assignment(client, round)) {
            return own;
        }
        (0..self.shares.clients()).map(time).max().unwrap_or(STEP_MS) + 1
    }

    /// Writes a checkpoint of the committed state, if one is due or `now` is true.
    pub(super) fn checkpoint(
        &mut self,
        now: bool,
        pace: &mut CheckpointSchedule,
    ) -> Result<(), SimulationError> {
        // Checkpoint every round if the algorithm resends vectors from earlier rounds.
        let due = now || !self.algorithm.recalled().is_empty() || pace.due();
        if self.is_asynchronous() || !due {
            return Ok(());
        }
        pace.run_timed(|| self.write_checkpoint())
    }

    fn write_checkpoint(&mut self) -> Result<(), SimulationError> {
        self.states().write()?;
        participation::write(&self.folder, &self.participation)?;
        let mut put = BTreeSet::new();
        for (name, vector) in &self.vectors {
            // The store counts references, so put each distinct vector only once.
            if put.insert(self.record.vectors[name]) {
                self.store.blobs().put(vector)?;
            }
        }
        for (name, digest) in best_digests(&self.record) {
            if let Some(vector) = self.best.get(name).filter(|_| put.insert(*digest)) {
                self.store.blobs().put(vector)?;
            }
        }
        for client in self.quarantined.drain(..) {
            self.store.set_quarantine(&client, true)?;
        }
        self.store.save(&self.record, &[], None)?;
        self.store.blobs().mark_referenced(&put);
        self.store.blobs().retain(&self.record.digests())?;
        self.states().clean();
        Ok(())
    }

    /// Returns the vectors for a cohort member, and the names and digests of those from its last round.
    pub(super) fn payload(&self, committed: Option<u64>) -> (Vectors, Vec<(String, Digest)>) {
        let names = std::iter::once(MODEL).chain(self.algorithm.down().iter().copied());
        let named = |name: &str| Some((name.to_owned(), Arc::clone(self.vectors.get(name)?)));
        let down: Vectors = names.filter_map(named).collect();
        let then = committed.and_then(|round| self.record.recalled.get(&round));
        let again = |then: &BTreeMap<String, Digest>| {
            let pairs = self.algorithm.recalled().iter();
            let found = pairs.filter_map(|(name, under)| Some(((*under).to_owned(), *then.get(*name)?)));
            found.collect::<Vec<_>>()
        };
        (down, then.map_or_default(again))
    }

    /// Serialises a server vector as safetensors. `average` names the kind of weight average, if it is one.
    pub(super) fn safetensors(
        &self,
        vector: &str,
        average: Option<&str>,
    ) -> Result<Vec<u8>, SimulationError> {
        let round = self.record.round.saturating_sub(1);
        let mut metadata = BTreeMap::from([
            ("round".to_owned(), round.to_string()),
            ("digest".to_owned(), self.record.vectors[vector].to_string()),
        ]);
        metadata.extend(average.map(|name| ("average".to_owned(), name.to_owned())));
        self.model_file(&self.vectors[vector], self.vectors.get(BUFFERS), metadata)
    }

    /// Serialises weights and buffers as safetensors, with the run's metadata added to `metadata`.
    pub(super) fn model_file(
        &self,
        weights: &Vector,
        buffers: Option<&Vector>,
        mut metadata: BTreeMap<String, String>,
    ) -> Result<Vec<u8>, SimulationError> {
        metadata
            .extend([("format".to_owned(), "pt".to_owned()), ("name".to_owned(), self.spec.name.clone())]);
        metadata.extend(self.notes.clone());
        let frozen = self.spec.external().map(|model| &model.frozen).filter(|frozen| !frozen.is_empty());
        metadata.extend(
            frozen
                .into_iter()
                .flat_map(|frozen| proto::model_file::frozen_metadata(frozen))
                .map(|(key, text)| (key.to_owned(), text)),
        );
        let failed = |error: engine::EngineError| SimulationError::Failed(error.to_string());
        let Some((own, buffers)) = self.spec.external().zip(buffers) else {
            return save_safetensors(self.model, weights, &metadata).map_err(failed);
        };
        let values = [weights.as_slice(), buffers].concat();
        super::save_with_buffers(own, &values, metadata).map_err(failed)
    }

    /// Serialises each weight average of the model as safetensors.
    pub(super) fn averages(&self) -> Result<BTreeMap<String, Vec<u8>>, SimulationError> {
        let kept = AverageKind::ALL.iter().filter(|which| self.vectors.contains_key(&which.vector()));
        kept.map(|which| {
            let file = self.safetensors(&which.vector(), Some(which.name()))?;
            Ok((which.name().to_owned(), file))
        })
        .collect()
    }
}

/// Removes the checkpoint of the simulation in `folder`.
///
/// # Errors
/// Fails if the checkpoint folder cannot be removed.
pub fn remove_state(folder: &std::path::Path) -> Result<(), SimulationError> {
    let state: PathBuf = folder.join(STATE);
    files::remove_folder(&state).map_err(|error| SimulationError::file(state, error))
}
