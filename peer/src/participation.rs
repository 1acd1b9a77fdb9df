//! Counts the rounds to which this peer has contributed, and remembers the members' names across restarts.

use super::{final_model::Contribution, runs::KnownRun, step::UpdateSize};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fs, path::PathBuf};

const FILE: &str = "participation.json";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Participation {
    #[serde(skip)]
    path: PathBuf,
    pub(crate) contribution: Contribution,
    /// The first round that has not been counted. A round that is repeated after a crash counts once.
    next_round: u64,
    /// Names by member id, because the membership holds only ids.
    names: BTreeMap<u64, String>,
    #[serde(default)]
    pub(crate) largest_update: Option<UpdateSize>,
}

impl Participation {
    /// Reads the record. Without one, the peer is assumed to have trained in its first `resumed` rounds.
    pub(crate) fn open(run: &KnownRun, resumed: u64) -> Self {
        let new = || Self { contribution: Contribution { rounds: resumed, rejected: 0 }, ..Self::default() };
        Self { path: run.folder.join(FILE), ..run.read(FILE).ok().flatten().unwrap_or_else(new) }
    }

    pub(crate) fn count(&mut self, round: u64, is_rejected: bool) {
        if round >= self.next_round {
            self.next_round = round + 1;
            self.contribution.rounds += 1;
            self.contribution.rejected += u64::from(is_rejected);
            self.save();
        }
    }

    pub(crate) fn has_trained(&self) -> bool {
        self.next_round > 0
    }

    /// Returns whether the last round that this peer has trained in is `round` or a later one.
    pub(crate) fn has_trained_in(&self, round: u64) -> bool {
        self.next_round > round
    }

    pub(crate) fn remember(&mut self, name: &str) {
        if self.names.insert(proto::peers::peer_id(name), name.to_owned()).is_none() {
            self.save();
        }
    }

    /// Returns a member's name, or its id in hexadecimal if this peer has never met it.
    pub(crate) fn name_of(&self, id: u64) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| format!("{id:016x}"))
    }

    /// Replaces the file atomically. It only affects reports, so it is not synced to the disk.
    fn save(&self) {
        let new = self.path.with_extension("new");
        let save = || {
            fs::write(&new, serde_json::to_vec(self)?).and_then(|()| platform::fs::rename(&new, &self.path))
        };
        if let Err(error) = save() {
            tracing::warn!(file = %self.path.display(), %error, "the count of rounds was not written");
        }
    }
}
