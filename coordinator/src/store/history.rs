//! The part of a run's record that is needed to retrain it without a worker: each worker's first round,
//! checkpoints, the workers that influenced the initial model, and links between replaced runs.

use super::RunRecord;
use algorithms::MODEL;
use proto::{digest::Digest, model::BUFFERS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The history that is needed to retrain a run without one of its workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunHistory {
    /// For each worker, the first round that included its update.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub first: BTreeMap<String, u64>,
    /// Checkpoints, by the number of rounds before them. Checkpoint 0 holds only the initial weights, and
    /// exists only if they cannot be derived from the run file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<u64, ServerState>,
    /// The workers that provided the initial weights, or whose data the schema was derived from.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub founders: BTreeSet<String>,
    /// What is needed to compare a site that joins after the negotiation with the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comparison: Option<SiteComparison>,
    /// The run from whose model this run started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Whether that model was the result of `origin`, as opposed to its last round.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub starts_from_result: bool,
    /// Workers that may not take part.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<String>,
    /// The workers that the first round waits for, which are those of the replaced run.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited: BTreeSet<String>,
    /// The run that this run replaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<ReplacedRun>,
    /// The run that has replaced this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
}

/// The sites whose descriptions have been compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteComparison {
    /// Their names.
    pub sites: BTreeSet<String>,
    /// The key `data.predicts`, which the negotiated schema has replaced.
    pub predicts: Option<spec::prediction_target::PredictionTarget>,
}

/// A checkpoint of the server vectors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerState {
    /// The vectors' digests, by name.
    pub vectors: BTreeMap<String, Digest>,
    /// The lengths of the vectors whose length differs from the model's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lengths: BTreeMap<String, u64>,
}

/// A reference to the run that a retrained run replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedRun {
    /// The id of the replaced run.
    pub run: String,
    /// The worker that is removed.
    pub worker: String,
    /// The number of rounds that both runs share.
    #[serde(default)]
    pub from: u64,
    /// Whether the replaced run's models are kept after retraining.
    #[serde(default)]
    pub keep: bool,
}

impl RunHistory {
    /// Returns whether the history is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the digests of all checkpointed vectors.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.kept.values().flat_map(|state| state.vectors.values())
    }
}

impl RunRecord {
    /// Returns the first round that included a worker. Older records do not store this, so round 0 is
    /// assumed.
    pub fn first_counted(&self, worker: &str) -> Option<u64> {
        let unknown = || self.committed.contains_key(worker).then_some(0);
        self.history.first.get(worker).copied().or_else(unknown)
    }

    /// Returns whether a worker may have influenced the run's models. For a private run this includes every
    /// candidate, because actual participation may be secret.
    pub(crate) fn may_include_worker(&self, worker: &str) -> bool {
        if self.is_placeholder() {
            return self.members.is_empty() || self.members.contains(worker);
        }
        let is_member = || self.spec.pipeline().is_private() && self.members.contains(worker);
        self.has_model() && (self.first_counted(worker).is_some() || is_member())
    }

    /// Records a worker's first round. Call before adding the round to `committed`.
    pub(crate) fn record_first_round(&mut self, worker: &str, round: u64) {
        // In an asynchronous run, a worker is already in `committed` when its update enters the buffer.
        let known = if self.spec.pipeline().is_asynchronous() { None } else { self.first_counted(worker) };
        self.history.first.entry(worker.to_owned()).or_insert(known.unwrap_or(round));
    }

    /// Adds a checkpoint if the run file asks for one after this number of rounds.
    pub(crate) fn checkpoint_if_due(&mut self) {
        if self.spec.keeps_state_after(self.round) {
            let state = ServerState { vectors: self.vectors.clone(), lengths: self.lengths.clone() };
            self.history.kept.insert(self.round, state);
        }
    }

    /// Checkpoints the initial weights if they cannot be derived from the run file.
    pub(super) fn checkpoint_initial_weights(&mut self) {
        if self.is_given || self.spec.external().is_some() {
            let named = |name: &str| Some((name.to_owned(), *self.vectors.get(name)?));
            let vectors = [MODEL, BUFFERS].into_iter().filter_map(named).collect();
            self.history.kept.insert(0, ServerState { vectors, lengths: BTreeMap::new() });
        }
    }

    /// Explains why a run has no model.
    pub(crate) fn why_no_model(&self) -> String {
        let id = &self.id;
        match &self.history.replaced_by {
            Some(by) => format!("run `{id}` was retrained as run `{by}`, and its models are deleted"),
            None if self.is_placeholder() => {
                format!("run `{id}` cannot be loaded; `starling run show {id}` has the reason")
            }
            None => format!("run `{id}` has no model yet: it waits for its initial weights"),
        }
    }

    /// Returns the vectors that were influenced by this round or later ones.
    pub(crate) fn vectors_since(&self, round: u64) -> BTreeSet<Digest> {
        let older = self.history.kept.range(..=round).flat_map(|(_, state)| state.vectors.values());
        let older: BTreeSet<Digest> = older.copied().collect();
        self.digests().difference(&older).copied().collect()
    }

    /// Drops all references to vectors. The record still describes the run, but the run cannot be continued.
    pub(crate) fn drop_models(&mut self) {
        self.vectors.clear();
        self.lengths.clear();
        self.encoded = None;
        self.versions.clear();
        self.recalled.clear();
        self.selected.models.clear();
        self.history.kept.clear();
        (self.async_state, self.file, self.opening) = (None, None, None);
    }
}
