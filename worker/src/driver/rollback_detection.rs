//! Records the rounds that this worker has seen and reports them in each hello, so that a coordinator can
//! detect a rollback.
//!
//! A coordinator restored from an old backup does not know what happened afterwards. Its workers do, and in a
//! private run those rounds have already spent privacy budget. Only runs with the same history id are
//! compared, because a new coordinator at the same address starts its own history. The hello lists only recent runs, so
//! `private_runs` keeps the private ones permanently.

use super::private_runs::{PrivateRunLog, is_private};
use platform::{files, sync::lock};
use proto::{
    limits,
    v1::{CoordinatorMessage, HeardRun, coordinator_message::Body},
};
use serde::{Deserialize, Serialize};
use std::{
    io::Write,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

/// File in the state directory.
const FILE: &str = "runs/heard.json";
/// Number of most recently seen runs to remember.
const RUNS: usize = limits::RECENT_RUNS;
/// Minimum interval between writes. A crash may lose a run's latest rounds, but not the run itself.
const PAUSE: Duration = Duration::from_secs(5);

/// A run that the worker has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ObservedRun {
    /// Latest address of the coordinator. Its runs are never reported to another coordinator.
    coordinator: String,
    history: u64,
    run: String,
    /// Lower bound on the number of committed rounds.
    rounds: u64,
    /// The run file as JSON. Empty unless the run is private.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    spec: String,
    /// Number of parameters in the run's model.
    #[serde(default)]
    length: u64,
}

impl ObservedRun {
    fn to_message(&self) -> HeardRun {
        let Self { history, run, rounds, spec, length, .. } = self.clone();
        HeardRun { history, run, rounds, spec, length, has_keys: false, wants_model: false }
    }
}

#[derive(Debug, Default)]
struct HistoryState {
    /// History id of the current coordinator, or 0 if it has none.
    history: u64,
    /// Known runs, with the most recently seen last.
    runs: Vec<ObservedRun>,
    written: Option<Instant>,
    is_new: bool,
}

/// The worker's persistent record of the runs and rounds that it has seen.
#[derive(Debug)]
pub(super) struct RoundHistory {
    file: PathBuf,
    coordinator: String,
    memory: Mutex<HistoryState>,
    private_runs: Mutex<PrivateRunLog>,
}

impl RoundHistory {
    /// Loads the record from disk. An unreadable file is treated as empty, because the worker itself does not
    /// depend on it.
    pub(super) fn open(state_dir: &Path, coordinator: &str) -> Self {
        let file = state_dir.join(FILE);
        let runs = std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let memory = HistoryState { runs: runs.unwrap_or_default(), ..HistoryState::default() };
        let recent: Vec<HeardRun> = memory.runs.iter().map(ObservedRun::to_message).collect();
        let private_runs = Mutex::new(PrivateRunLog::open(state_dir, &recent));
        Self { file, coordinator: coordinator.to_owned(), memory: Mutex::new(memory), private_runs }
    }

    /// Locks the permanent record of private runs. Call on a blocking thread.
    pub(super) fn private_runs(&self) -> MutexGuard<'_, PrivateRunLog> {
        lock(&self.private_runs)
    }

    /// Moves the runs of a welcoming coordinator's history to its current address. Returns whether the hello lacked any.
    pub(super) fn adopt_moved_runs(&self, message: &CoordinatorMessage) -> bool {
        let Some(Body::Welcome(welcome)) = &message.body else { return false };
        let mut memory = self.memory();
        let mut has_moved = false;
        for observed in memory.runs.iter_mut().filter(|observed| observed.history == welcome.history) {
            has_moved |= observed.coordinator != self.coordinator;
            observed.coordinator.clone_from(&self.coordinator);
        }
        memory.is_new |= has_moved;
        has_moved
    }

    fn memory(&self) -> MutexGuard<'_, HistoryState> {
        lock(&self.memory)
    }

    /// Returns the current coordinator's history id, or 0 if it has none.
    pub(super) fn history(&self) -> u64 {
        self.memory().history
    }

    /// Records the round information in a message. Returns whether the record should be saved now.
    pub(super) fn observe(&self, message: &CoordinatorMessage) -> bool {
        let mut memory = self.memory();
        match &message.body {
            Some(Body::Welcome(welcome)) => memory.history = welcome.history,
            Some(Body::Assignment(order)) => {
                let length = order.vectors.iter().find(|vector| vector.name == algorithms::MODEL);
                let length = length.map_or(0, |vector| vector.length);
                memory.forget_if_reused(&order.run, &order.spec);
                memory.record_rounds(&self.coordinator, &order.run, order.round);
                memory.describe(&order.run, &order.spec, length);
            }
            // Record the run now, because the worker creates keys for it even if it never joins a round.
            Some(Body::Introduce(asked)) => memory.record_rounds(&self.coordinator, &asked.run, 0),
            Some(Body::Closed(closed)) => {
                memory.record_rounds(&self.coordinator, &closed.run, closed.round.saturating_add(1));
            }
            _ => {}
        }
        memory.is_new && memory.written.is_none_or(|written| written.elapsed() >= PAUSE)
    }

    /// Returns the runs to report to the coordinator: the newest ones whose run files fit into half a
    /// message.
    pub(super) fn observed_runs(&self) -> Vec<HeardRun> {
        let memory = self.memory();
        let mut room = limits::MESSAGE_BYTES / 2;
        let fits = |observed: &&ObservedRun| {
            let left = room.checked_sub(observed.spec.len());
            room = left.unwrap_or(room);
            left.is_some()
        };
        let newest = memory.runs.iter().rev().filter(|observed| observed.coordinator == self.coordinator);
        let mut runs: Vec<HeardRun> = newest.filter(fits).map(ObservedRun::to_message).collect();
        runs.reverse();
        runs
    }

    /// Writes the record to disk if it has changed.
    pub(super) fn save(&self) {
        let runs = {
            let mut memory = self.memory();
            if !std::mem::take(&mut memory.is_new) {
                return;
            }
            memory.written = Some(Instant::now());
            serde_json::to_vec(&memory.runs).unwrap_or_default()
        };
        if let Err(error) = files::replace_file(&self.file, files::SECRET, |out| out.write_all(&runs)) {
            tracing::debug!(%error, file = %self.file.display(), "cannot save the record of observed rounds");
        }
    }
}

impl HistoryState {
    fn position(&self, run: &str) -> Option<usize> {
        self.runs.iter().position(|observed| observed.history == self.history && observed.run == run)
    }

    fn record_rounds(&mut self, coordinator: &str, run: &str, rounds: u64) {
        let history = self.history;
        if history == 0 {
            return;
        }
        let Some(at) = self.position(run) else {
            if self.runs.len() >= RUNS {
                self.runs.remove(0);
            }
            let coordinator = coordinator.to_owned();
            let run = run.to_owned();
            self.runs.push(ObservedRun { coordinator, history, run, rounds, spec: String::new(), length: 0 });
            // Save immediately, so that the run itself is not forgotten.
            (self.is_new, self.written) = (true, None);
            return;
        };
        if self.runs[at].rounds < rounds {
            self.runs[at].rounds = rounds;
            self.is_new = true;
            self.runs[at..].rotate_left(1);
        }
    }

    /// Stores a run's specification and model length, unless they are already known.
    fn describe(&mut self, run: &str, spec: &str, length: u64) {
        let Some(at) = self.position(run).filter(|at| self.runs[*at].length == 0) else { return };
        self.runs[at].length = length;
        self.runs[at].spec = if is_private(spec) { spec.to_owned() } else { String::new() };
    }

    /// Forgets a private run whose id now belongs to another run, whose rounds would otherwise be added to it.
    fn forget_if_reused(&mut self, run: &str, spec: &str) {
        let is_other = |at: &usize| !self.runs[*at].spec.is_empty() && self.runs[*at].spec != spec;
        if let Some(at) = self.position(run).filter(is_other) {
            self.runs.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{RoundClosed, Welcome};

    fn said(body: Body) -> CoordinatorMessage {
        CoordinatorMessage { body: Some(body) }
    }

    fn closed(run: &str, round: u64) -> CoordinatorMessage {
        said(Body::Closed(RoundClosed { run: run.into(), round, included: true }))
    }

    fn welcome(history: u64) -> CoordinatorMessage {
        said(Body::Welcome(Welcome { history, ..Welcome::default() }))
    }

    fn rounds(round_history: &RoundHistory) -> Vec<(u64, String, u64)> {
        round_history
            .observed_runs()
            .into_iter()
            .map(|observed| (observed.history, observed.run, observed.rounds))
            .collect()
    }

    #[test]
    fn the_highest_round_of_each_history_is_reported_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("runs")).unwrap();
        let round_history = RoundHistory::open(folder.path(), "a");
        assert!(
            !round_history.observe(&closed("old-1", 3)),
            "a coordinator without history is not remembered"
        );
        for message in
            [welcome(7), closed("a-1", 4), closed("a-1", 2), closed("b-2", 0), welcome(8), closed("a-1", 0)]
        {
            round_history.observe(&message);
        }
        round_history.save();
        let want = [(7, "a-1".to_owned(), 5), (7, "b-2".to_owned(), 1), (8, "a-1".to_owned(), 1)];
        assert_eq!(rounds(&RoundHistory::open(folder.path(), "a")), want);
        assert!(
            rounds(&RoundHistory::open(folder.path(), "b")).is_empty(),
            "another coordinator is not told"
        );
    }

    #[test]
    fn run_files_too_large_for_the_hello_message_are_omitted() {
        let round_history = RoundHistory::open(Path::new("/nowhere"), "a");
        for message in [welcome(1), closed("old-1", 0), closed("large-2", 0), closed("new-3", 0)] {
            round_history.observe(&message);
        }
        let lengths = [1, limits::MESSAGE_BYTES / 2, 9];
        for (observed, length) in round_history.memory().runs.iter_mut().zip(lengths) {
            observed.spec = "x".repeat(length);
        }
        let reported: Vec<String> = rounds(&round_history).into_iter().map(|(_, run, _)| run).collect();
        assert_eq!(reported, ["old-1", "new-3"]);
    }

    #[test]
    fn the_least_recently_observed_run_is_evicted_first() {
        let round_history = RoundHistory::open(Path::new("/nowhere"), "a");
        round_history.observe(&welcome(1));
        for run in 0..=RUNS {
            round_history.observe(&closed(&format!("r-{run}"), 0));
            round_history.observe(&closed("r-0", run as u64 + 1));
        }
        let known = rounds(&round_history);
        assert_eq!(known.len(), RUNS);
        assert_eq!(known.last().unwrap().1, "r-0");
        assert!(known.iter().all(|(_, run, _)| run != "r-1"));
    }
}
