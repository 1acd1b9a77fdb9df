//! Lists the runs whose state this site may still hold, so that it can ask which of them were deleted.
//!
//! Each run has a small file with its coordinator's history id. Run ids are unique only within a history, so no other
//! coordinator learns of the run or can report it as deleted.

use spec::names::RunId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::watch;

const FOLDER: &str = "stored-runs";

/// The history id of each listed run. Clones share the list.
#[derive(Debug, Clone)]
pub struct StoredRunIndex {
    folder: Arc<PathBuf>,
    runs: watch::Sender<BTreeMap<RunId, u64>>,
    /// The listed runs that the coordinator has reported as deleted.
    deleted: watch::Sender<BTreeSet<RunId>>,
}

impl StoredRunIndex {
    /// Reads the list. A lost entry only leaves a run's files in place, so entries are not synced or verified.
    pub fn open(state_dir: &Path) -> Self {
        let folder = state_dir.join(FOLDER);
        let read = |entry: fs::DirEntry| {
            Some((
                entry.file_name().to_str()?.parse().ok()?,
                fs::read_to_string(entry.path()).ok()?.parse().ok()?,
            ))
        };
        let runs = fs::read_dir(&folder).into_iter().flatten().flatten().filter_map(read).collect();
        Self { folder: Arc::new(folder), runs: watch::Sender::new(runs), deleted: watch::Sender::default() }
    }

    pub fn history_of(&self, run: &RunId) -> Option<u64> {
        self.runs.borrow().get(run).copied()
    }

    pub fn runs_of(&self, history: u64) -> Vec<String> {
        self.runs
            .borrow()
            .iter()
            .filter(|(_, known)| **known == history)
            .map(|(run, _)| run.to_string())
            .collect()
    }

    /// Adds a run, unless its coordinator has no history id. After a failed write, the next call tries again.
    pub fn insert(&self, run: RunId, history: u64) {
        if history == 0 || self.history_of(&run) == Some(history) {
            return;
        }
        let file = self.folder.join(run.as_str());
        match fs::create_dir_all(&*self.folder).and_then(|()| fs::write(&file, history.to_string())) {
            Ok(()) => self.runs.send_modify(|runs| _ = runs.insert(run, history)),
            Err(error) => tracing::warn!(%error, "cannot write {}", file.display()),
        }
    }

    pub fn mark_deleted(&self, run: RunId) {
        self.deleted.send_modify(|deleted| _ = deleted.insert(run));
    }

    pub(super) fn is_deleted(&self, run: &RunId) -> bool {
        self.deleted.borrow().contains(run)
    }

    pub fn remove(&self, run: &RunId) {
        self.deleted.send_modify(|deleted| _ = deleted.remove(run));
        let _ = fs::remove_file(self.folder.join(run.as_str()));
        self.runs.send_modify(|runs| _ = runs.remove(run));
    }

    /// Waits until none of these runs is listed.
    pub async fn removed(&self, runs: &[RunId]) {
        let _ =
            self.runs.subscribe().wait_for(|listed| !runs.iter().any(|run| listed.contains_key(run))).await;
    }
}
