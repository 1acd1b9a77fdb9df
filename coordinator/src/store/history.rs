//! The part of a run's record that lets it be trained again without one of its workers: when each worker first counted,
//! older server vectors, who has shaped the beginning, and which run takes the place of which.

use super::RunRecord;
use algorithms::MODEL;
use proto::{digest::Digest, model::BUFFERS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Past of a run, as far as another run needs it that is trained without a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// First round that counted each worker.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub first: BTreeMap<String, u64>,
    /// States of the server, by the number of rounds before them. That of round 0 has the first weights alone, and is
    /// kept if they do not follow from the run file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<u64, ServerState>,
    /// Workers whose data the schema was made of, or who gave the first weights.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub founders: BTreeSet<String>,
    /// The run whose model this one began with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Workers that may not take part.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<String>,
    /// Workers that the first round waits for: those of the run whose place this one takes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited: BTreeSet<String>,
    /// The run whose place this one takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Replaced>,
    /// The run that has taken this one's place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
}

/// Server vectors after some round.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerState {
    /// Digests by name.
    pub vectors: BTreeMap<String, Digest>,
    /// Scalars in those vectors that are not as long as the model.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lengths: BTreeMap<String, u64>,
}

/// A run that is trained again without one of its workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// Id of the run.
    pub run: String,
    /// The worker.
    pub worker: String,
    /// Rounds that both runs have in common.
    #[serde(default)]
    pub from: u64,
    /// Whether its models stay when the other run is done.
    #[serde(default)]
    pub keep: bool,
}

impl History {
    /// Whether there is nothing to keep.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Every vector that is kept.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.kept.values().flat_map(|state| state.vectors.values())
    }
}

impl RunRecord {
    /// The first round that counted a worker. Records of older versions do not tell: it is taken for the very first.
    pub fn first_counted(&self, worker: &str) -> Option<u64> {
        let unknown = || self.committed.contains_key(worker).then_some(0);
        self.history.first.get(worker).copied().or_else(unknown)
    }

    /// Whether a model of the run may have something of a worker. Who was counted may be a secret of a private run; who
    /// was ever in a draw is none.
    pub(crate) fn has_counted(&self, worker: &str) -> bool {
        let is_member = || self.spec.privacy.is_some() && self.members.contains(worker);
        self.has_model() && (self.first_counted(worker).is_some() || is_member())
    }

    /// Notes that a round counts a worker; comes before the round is among those that were committed.
    pub(crate) fn note_first(&mut self, worker: &str, round: u64) {
        // Without rounds, a worker is among the committed as soon as its update is in the buffer.
        let known = if self.spec.asynchronous.is_some() { None } else { self.first_counted(worker) };
        self.history.first.entry(worker.to_owned()).or_insert(known.unwrap_or(round));
    }

    /// Keeps the server's vectors as they are, if the run file asks for them after so many rounds.
    pub(crate) fn keep_state(&mut self) {
        if self.spec.keeps_state_after(self.round) {
            let state = ServerState { vectors: self.vectors.clone(), lengths: self.lengths.clone() };
            self.history.kept.insert(self.round, state);
        }
    }

    /// Keeps the first weights, if they do not follow from the run file.
    pub(super) fn keep_first_weights(&mut self) {
        if self.is_given || self.spec.external().is_some() {
            let named = |name: &str| Some((name.to_owned(), *self.vectors.get(name)?));
            let vectors = [MODEL, BUFFERS].into_iter().filter_map(named).collect();
            self.history.kept.insert(0, ServerState { vectors, lengths: BTreeMap::new() });
        }
    }

    /// Reason why a run without a model has none.
    pub(crate) fn why_no_model(&self) -> String {
        let id = &self.id;
        match &self.history.replaced_by {
            Some(by) => format!("run `{id}` was trained again as run `{by}`, and its models are deleted"),
            None => format!("run `{id}` has no model yet: it waits for its first weights"),
        }
    }

    /// Vectors that rounds from this one on have shaped.
    pub(crate) fn vectors_since(&self, round: u64) -> BTreeSet<Digest> {
        let older = self.history.kept.range(..=round).flat_map(|(_, state)| state.vectors.values());
        let older: BTreeSet<Digest> = older.copied().collect();
        self.digests().difference(&older).copied().collect()
    }

    /// Drops every vector. The record still tells what the run was, and nobody can go on with it.
    pub(crate) fn drop_models(&mut self) {
        self.vectors.clear();
        self.lengths.clear();
        self.versions.clear();
        self.recalled.clear();
        self.selected.models.clear();
        self.history.kept.clear();
        (self.async_state, self.file, self.opening) = (None, None, None);
    }
}
