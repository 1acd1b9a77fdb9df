//! The stored form of a run: its record, which each commit replaces, and the events of its log.

use super::{AnalysisProgress, BestRoundModels, RunHistory, SecureState};
use crate::{
    machine::{
        AcceptedUpdate, AsyncState, MachineSettings, RestoredState, RoundMachine, RoundOpening,
        WorkerProfile, needs_profiles,
    },
    private::PrivacyState,
};
use algorithms::{Algorithm, MODEL, Vectors, compress::DOWNLOAD_ENCODING, evaluation::ModelSelection};
use proto::{
    digest::Digest,
    download::ModelEncoding,
    event::RunEvent,
    model::{BUFFERS, FileParts},
    v1::{DataShard, RunAlert, RunSignature},
};
use serde::{Deserialize, Serialize};
use spec::{ModelSpec, RunSpec, SpecError};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The lifecycle state of a stored run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum StoredRunState {
    /// The run is active and resumes when the coordinator restarts.
    Active {},
    /// An operator paused the run.
    Paused {},
    /// All rounds are committed, or the run stopped early.
    Finished {
        /// The reason for stopping early.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// An operator cancelled the run.
    Cancelled {},
    /// The run's privacy budget is spent. The last committed model remains valid.
    Exhausted {
        /// The explanation from the budget check.
        reason: String,
    },
    /// The run failed.
    Failed {
        /// The reason for the failure.
        reason: String,
        /// The typed form of `reason`. Releases before 0.2.0 stored none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<causes::Cause>,
    },
}

/// All persistent state of a run, except its event log and metrics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The run's id.
    pub id: String,
    /// The run's number, in order of submission.
    pub number: u64,
    /// The run file.
    pub spec: RunSpec,
    /// The run's lifecycle state.
    pub state: StoredRunState,
    /// Names and shapes of the model's tensors.
    pub tensors: Vec<(String, Vec<usize>)>,
    /// The digests of the server vectors after the last committed round, by name.
    pub vectors: BTreeMap<String, Digest>,
    /// The number of model parameters, which is also the default length of a vector.
    pub length: u64,
    /// The lengths of the vectors that differ from `length`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lengths: BTreeMap<String, u64>,
    /// The number of committed rounds.
    pub round: u64,
    /// The open round.
    pub opening: Option<RoundOpening>,
    /// Every worker that has ever been a candidate for a cohort.
    pub members: BTreeSet<String>,
    /// Number of members when the last round was committed.
    pub population_before: usize,
    /// For each worker, the last committed round that included its update.
    pub committed: BTreeMap<String, u64>,
    /// Older server vectors that the algorithm sends to returning workers, for each round that was some
    /// worker's last.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub recalled: BTreeMap<u64, BTreeMap<String, Digest>>,
    /// The state of a private run's clipping norm and noise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privacy: Option<PrivacyState>,
    /// Each worker's example count and loss, if the sampler uses them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub profiles: BTreeMap<String, WorkerProfile>,
    /// For each worker, the number of rounds that included its update. Stored only if participation is
    /// limited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub participations: BTreeMap<String, u64>,
    /// The tasks and buffer of an asynchronous run.
    #[serde(rename = "ongoing", default, skip_serializing_if = "Option::is_none")]
    pub async_state: Option<AsyncState>,
    /// The model versions that running tasks or buffered updates refer to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub versions: BTreeMap<u64, Digest>,
    /// The parts of the model's file that training does not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<ModelFile>,
    /// Whether the initial weights were given instead of generated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_given: bool,
    /// The best-round selection and its candidate models, if the run selects a best round.
    #[serde(default, skip_serializing_if = "BestRoundModels::is_empty")]
    pub selected: BestRoundModels,
    /// Whether client states were reset. If so, the state of any worker without an accepted update since then
    /// is invalid.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_reset_states: bool,
    /// The history needed to retrain the run without a worker.
    #[serde(default, skip_serializing_if = "RunHistory::is_empty")]
    pub history: RunHistory,
    /// Keys and masked updates, in a run with secure aggregation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure: Option<SecureState>,
    /// The submitter's signature, which is passed on to workers that ask for offers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<RunSignature>,
    /// In a private run that partitions its data, the shard with which each worker joined.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shards: BTreeMap<String, DataShard>,
    /// The alerts that qualify the results of an ended run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alerts: Vec<RunAlert>,
    /// The progress of an analysis, once its schema is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub analysis: Option<AnalysisProgress>,
    /// With `[download]`, the digest of the newest model and its compressed form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoded: Option<(Digest, ModelEncoding)>,
}

/// The parts of a model's file that training does not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFile {
    /// The description of these parts.
    pub parts: FileParts,
    /// The digest of the constants' bytes, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub constants: Option<Digest>,
}

impl RunRecord {
    /// Creates the record of a new run without a model. Discards any tensor list of an external model,
    /// because the run file may have been copied from another run.
    pub fn accepted(number: u64, mut spec: RunSpec) -> Self {
        if let ModelSpec::External(model) = &mut spec.model {
            (model.tensors, model.buffers, model.frozen) = Default::default();
        }
        Self {
            id: format!("{}-{number}", spec.name),
            number,
            spec,
            state: StoredRunState::Active {},
            tensors: Vec::new(),
            vectors: BTreeMap::new(),
            length: 0,
            lengths: BTreeMap::new(),
            round: 0,
            opening: None,
            members: BTreeSet::new(),
            population_before: 0,
            committed: BTreeMap::new(),
            recalled: BTreeMap::new(),
            privacy: None,
            participations: BTreeMap::new(),
            async_state: None,
            versions: BTreeMap::new(),
            profiles: BTreeMap::new(),
            file: None,
            is_given: false,
            selected: BestRoundModels::default(),
            has_reset_states: false,
            history: RunHistory::default(),
            secure: None,
            signature: None,
            shards: BTreeMap::new(),
            alerts: Vec::new(),
            analysis: None,
            encoded: None,
        }
    }

    /// Returns whether the run has a model.
    pub fn has_model(&self) -> bool {
        self.vectors.contains_key(MODEL)
    }

    /// Creates the run's algorithm and gives it the model's tensor shapes.
    pub(crate) fn algorithm_with_layout(&self) -> Result<Arc<dyn Algorithm>, SpecError> {
        let tensors: Vec<Vec<usize>> = self.tensors.iter().map(|(_, shape)| shape.clone()).collect();
        let mut algorithm = self.spec.make_algorithm()?;
        algorithm.lay_out(&tensors);
        Ok(algorithm.into())
    }

    /// Sets the digests and lengths of the server vectors.
    pub fn set_vectors(&mut self, server: &Vectors, digests: BTreeMap<String, Digest>) {
        self.set_stored_vectors(vector_lengths(server), digests);
    }

    /// Sets the digests and lengths of server vectors that need not be in memory.
    pub(crate) fn set_stored_vectors(
        &mut self,
        mut lengths: BTreeMap<String, u64>,
        digests: BTreeMap<String, Digest>,
    ) {
        lengths.retain(|_, length| *length != self.length);
        (self.lengths, self.vectors) = (lengths, digests);
    }

    /// Records the compressed form of the newly committed model, if it is shorter. `previous` is the model before it.
    pub(crate) fn record_encoding(&mut self, previous: Option<Digest>) {
        let format = self.spec.download.filter(|_| self.length_of(DOWNLOAD_ENCODING) < self.length);
        self.encoded = format.zip(self.vectors.get(DOWNLOAD_ENCODING)).map(|(format, &digest)| {
            let base = previous.filter(|_| format.is_difference());
            (self.vectors[MODEL], ModelEncoding { format, digest, base })
        });
    }

    /// Returns the compressed form of a model. Only the newest model has one.
    pub fn encoding_of(&self, model: Digest) -> Option<ModelEncoding> {
        self.encoded.filter(|(newest, _)| *newest == model).map(|(_, encoding)| encoding)
    }

    /// Returns the length of the named vector.
    pub fn length_of(&self, name: &str) -> u64 {
        self.lengths.get(name).copied().unwrap_or(self.length)
    }

    /// Keeps the vectors of the newly committed round that `algorithm` later sends to returning workers.
    /// Drops those of rounds that are no longer any worker's last.
    pub fn retain_recalled_vectors(&mut self, round: u64, algorithm: &dyn Algorithm) {
        let kept = |(name, _): &(&str, &str)| Some(((*name).to_owned(), *self.vectors.get(*name)?));
        let kept: BTreeMap<String, Digest> = algorithm.recalled().iter().filter_map(kept).collect();
        if !kept.is_empty() {
            self.recalled.insert(round, kept);
        }
        let last: BTreeSet<u64> = self.committed.values().copied().collect();
        self.recalled.retain(|round, _| last.contains(round));
    }

    /// Records the workers whose updates a round included, and their statistics.
    pub(crate) fn record_participants(&mut self, round: u64, counted: &[AcceptedUpdate]) {
        for counted in counted {
            self.record_first_round(&counted.worker, round);
        }
        // In an asynchronous run, the machine tracks the version that each worker contributed to.
        if !self.spec.pipeline().is_asynchronous() {
            self.committed.extend(counted.iter().map(|counted| (counted.worker.clone(), round)));
        }
        if self.spec.privacy.as_ref().is_some_and(|privacy| privacy.participation().is_some()) {
            for counted in counted {
                *self.participations.entry(counted.worker.clone()).or_default() += 1;
            }
        }
        self.profile(counted);
    }

    /// Updates the workers' profiles from their accepted updates, if the sampler uses profiles.
    pub fn profile(&mut self, counted: &[AcceptedUpdate]) {
        if self.spec.cohort.sampler.is_some_and(needs_profiles) {
            let of = |counted: &AcceptedUpdate| {
                let stats = counted.facts;
                (counted.worker.clone(), WorkerProfile { examples: stats.examples, loss: stats.train_loss })
            };
            self.profiles.extend(counted.iter().map(of));
        }
    }

    /// Keeps the newly committed model until its evaluation shows whether it is the best.
    pub fn retain_for_evaluation(&mut self, round: u64) {
        if self.spec.evaluation.best.is_some() {
            let kept = [MODEL, BUFFERS].into_iter();
            let kept = kept.filter_map(|name| Some((name.to_owned(), *self.vectors.get(name)?)));
            self.selected.models.insert(round, kept.collect());
        }
    }

    /// Copies the machine's best-round selection, and drops the models that can no longer be the best.
    pub fn update_selection(&mut self, selection: Option<&ModelSelection>) {
        let Some(selection) = selection else { return };
        self.selected.selection.clone_from(selection);
        self.selected.models.retain(|round, _| selection.needs(*round));
    }

    /// Returns the record as if `round` were the last committed one, or `None` if that round's model was not
    /// kept.
    pub(crate) fn as_of_round(&self, round: u64) -> Option<Self> {
        let kept = self.selected.models.get(&round)?.clone();
        let mut record = Self { round: round + 1, ..self.clone() };
        record.vectors.extend(kept);
        Some(record)
    }

    /// Returns the record as it was after the best round, if that is the run's result.
    pub(crate) fn as_of_selected_round(&self) -> Option<Self> {
        self.as_of_round(summary::SelectedRound::new(&self.spec, &self.selected.selection)?.round)
    }

    /// Copies the state that `machine` needs after a restart. Pass `committed` to leave out an asynchronous
    /// run's buffer, which the commit consumes.
    pub fn sync_from_machine(&mut self, machine: &RoundMachine, committed: bool) {
        self.members.clone_from(machine.members());
        self.update_selection(machine.selection());
        let Some(async_state) = machine.async_state() else { return };
        let mut async_state = async_state.clone();
        if committed {
            async_state.buffer.clear();
        }
        self.async_state = Some(async_state);
        self.committed.clone_from(machine.committed());
        self.keep_versions();
    }

    /// Keeps exactly the model versions that tasks and buffered updates refer to.
    fn keep_versions(&mut self) {
        let Some(async_state) = &self.async_state else { return };
        let used: BTreeSet<u64> = async_state
            .tasks
            .values()
            .copied()
            .chain(async_state.buffer.iter().map(|one| one.version))
            .collect();
        self.versions.extend(self.vectors.get(MODEL).map(|model| (self.round, *model)));
        self.versions.retain(|version, _| used.contains(version));
    }

    /// Returns the model that workers train on in this round: the current model, or an older version.
    pub fn model_of(&self, round: u64) -> Option<Digest> {
        let present = || self.vectors.get(MODEL).filter(|_| round == self.round);
        self.versions.get(&round).or_else(present).copied()
    }

    /// Returns the digests of all vectors that the run needs.
    pub fn digests(&self) -> BTreeSet<Digest> {
        let recalled = self.recalled.values().flat_map(BTreeMap::values);
        let buffer = self.async_state.iter().flat_map(|async_state| &async_state.buffer);
        let updates = buffer.map(|update| &update.kept.digest);
        let file = self.file.iter().filter_map(|file| file.constants.as_ref());
        let own = self.vectors.values().chain(self.versions.values()).chain(file);
        let kept = self.selected.digests().chain(self.history.digests());
        let closing = self.secure.iter().filter_map(|secure| secure.closing.as_ref());
        let kept = kept.chain(closing.flat_map(|closing| [&closing.sum, &closing.sealed]));
        own.chain(recalled).chain(updates).chain(kept).copied().collect()
    }

    /// Invalidates all client states. The record of past participation is kept, because unlearning needs it.
    pub(crate) fn invalidate_client_states(&mut self) {
        // In older records, `committed` is the only evidence of participation.
        for worker in self.committed.keys().cloned().collect::<Vec<_>>() {
            self.record_first_round(&worker, 0);
        }
        self.committed.clear();
        self.recalled.clear();
        self.opening = None;
        self.has_reset_states = true;
    }

    /// Returns whether a worker must start from an empty client state. `committed` is the last round that
    /// included it.
    pub fn resets_client_state(&self, committed: Option<u64>) -> bool {
        self.has_reset_states && committed.is_none()
    }

    /// Fixes the masking group of a secure run's open round from its members' current keys.
    pub(crate) fn fix_masking_group(&mut self) {
        if let Some(secure) = &mut self.secure {
            secure.fix_masking_group(self.opening.as_ref());
        }
    }

    /// Returns whether helpers may have unmasked the open round's sum. If so, the round is charged even if it
    /// is void.
    pub(crate) fn may_be_unmasked(&self) -> bool {
        self.secure.as_ref().is_some_and(|secure| secure.is_spent || secure.closing.is_some())
    }

    /// Clears the masking group and masked updates of a finished round.
    pub(crate) fn end_secure_round(&mut self) {
        if let Some(secure) = &mut self.secure {
            secure.end_round();
            secure.is_spent = false;
        }
    }

    /// Clears the keys and masked updates of an ended run. Remembers whether a round was open, because an
    /// operator may resume the run.
    pub(crate) fn end_secure_run(&mut self) {
        let Some(secure) = self.secure.take() else { return };
        // Workers also erase their keys, so a resumed run needs a new masking group.
        self.opening = None;
        let is_spent = secure.is_spent || !secure.members.is_empty();
        self.secure = is_spent.then(|| SecureState { is_spent, ..SecureState::default() });
    }

    /// Returns whether the run has ended. An operator may still resume a failed run or extend a finished one.
    pub fn has_ended(&self) -> bool {
        !matches!(self.state, StoredRunState::Active {} | StoredRunState::Paused {})
    }

    /// Returns the settings of the state machine. An analysis determines its own number of rounds.
    pub(crate) fn machine_settings(&self) -> MachineSettings {
        let rounds = self.analysis.as_ref().map_or(self.spec.rounds, |progress| progress.rounds);
        MachineSettings { rounds, ..MachineSettings::from(&self.spec) }
    }

    /// Returns the state from which the state machine starts.
    pub fn restored(&self) -> RestoredState {
        RestoredState {
            round: self.round,
            opening: self.opening.clone().filter(|opening| opening.round == self.round),
            members: self.members.clone(),
            population_before: self.population_before,
            committed: self.committed.clone(),
            participations: self.participations.clone(),
            profiles: self.profiles.clone(),
            paused: self.state == StoredRunState::Paused {},
            needs_model: !self.has_model() && self.spec.external().is_some(),
            needs_schema: !self.has_model() && self.spec.external().is_none()
                || !self.is_given && spec::survey::is_pending(&self.spec),
            async_state: self.async_state.clone().unwrap_or_default(),
            selection: self.selected.selection.clone(),
            awaited: self.history.awaited.clone(),
            spent: self.secure.as_ref().filter(|secure| secure.is_spent).map(|_| self.round),
            keyless: self.members.iter().filter(|worker| !self.has_keys_of(worker)).cloned().collect(),
        }
    }

    fn has_keys_of(&self, worker: &str) -> bool {
        self.secure.as_ref().is_some_and(|secure| secure.introductions.contains_key(worker))
    }
}

/// One event in a run's log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredEvent {
    /// The event's sequence number, counted from 0 without gaps.
    pub sequence: u64,
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// The event itself.
    pub event: RunEvent,
}

/// Returns the lengths of vectors, by name.
pub(crate) fn vector_lengths(vectors: &Vectors) -> BTreeMap<String, u64> {
    vectors.iter().map(|(name, vector)| (name.clone(), vector.len() as u64)).collect()
}

impl StoredRunState {
    /// Creates the state of a run that has failed.
    pub(crate) fn failed(message: causes::PublicMessage) -> Self {
        Self::Failed { reason: message.text, cause: Some(message.cause) }
    }

    /// Returns whether the run has failed with this code.
    pub(crate) fn has_failed_with(&self, code: causes::Code) -> bool {
        let Self::Failed { reason, cause } = self else { return false };
        cause.clone().unwrap_or_else(|| super::event_causes::recognise_failure(reason)).is(code)
    }
}
