//! The pace of a run: in rounds, or without rounds that anybody waits for (`[async]` in a run file). In the latter,
//! workers train on the version that was the newest when they were asked, updates gather in a buffer, and a full
//! buffer makes a version.
//!
//! The run's round is the number of the version. The cohort holds whoever trains, each on a version of its
//! own, its *task*. Three rules differ from a round's. *An update is durable before its worker hears so*:
//! the buffer outlives a crash, and a task whose update is in it is over. *A worker trains a version once*:
//! equal tasks would draw equal batches. *Whoever is free is asked at once*, until as many train as may; a
//! worker that is lost, late, or too many versions behind gives its place to another.

use super::{
    Counted, Decision, Facts, Kept, Millis, Phase,
    open_round::{OpenRound, Task},
};
use proto::{spec::AsyncSpec, v1::RejectReason};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An update that waits in the buffer, or is being committed. Durable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Buffered {
    /// Name of the worker that trained it.
    pub worker: String,
    /// The version that it was trained on.
    pub version: u64,
    /// Number of versions that the model had moved on when the update came.
    pub staleness: u64,
    /// Scalars of the update.
    pub facts: Facts,
    /// Digest of its values and the other scalars, as the driver keeps them.
    pub kept: Kept,
}

/// The durable facts of a run without rounds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AsyncState {
    /// Workers that train, and the version that each trains on.
    pub tasks: BTreeMap<String, u64>,
    /// Accepted updates, in order of arrival.
    pub buffer: Vec<Buffered>,
}

/// Tasks and buffer of a run without rounds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct AsyncRound {
    pub(super) rules: AsyncSpec,
    #[serde(rename = "ongoing")]
    pub(super) async_state: AsyncState,
    /// Deadline of each worker's task.
    pub(super) deadlines: BTreeMap<String, Millis>,
    /// Accepted updates whose workers have not been told so: (worker, version).
    pub(super) untold: Vec<(String, u64)>,
    /// Workers whose last task was given up: asked when nobody else is left, and not waited for.
    pub(super) late: BTreeSet<String>,
}

impl AsyncRound {
    /// Tells whether a worker trains that version.
    pub(super) fn has_task(&self, worker: &str, version: u64) -> bool {
        self.async_state.tasks.get(worker) == Some(&version)
    }

    /// Forgets a worker's task.
    pub(super) fn end_task(&mut self, worker: &str, open: &mut OpenRound) {
        self.async_state.tasks.remove(worker);
        self.deadlines.remove(worker);
        open.cohort.remove(worker);
        open.motions.forget(worker);
    }

    /// The order that a worker has, or would have if it were asked.
    pub(super) fn task_of(&self, worker: &str, open: &OpenRound) -> Task {
        Task {
            round: self.async_state.tasks.get(worker).copied().unwrap_or(open.round),
            due_at: self.deadlines.get(worker).copied().unwrap_or(open.deadline_at),
        }
    }

    /// The answer to an update that a worker offers, before its bytes move.
    pub(super) fn offer(&self, worker: &str, version: u64, open: &OpenRound, phase: &Phase) -> Decision {
        if open.round.saturating_sub(version) > self.rules.max_staleness() {
            return Decision::reject(RejectReason::TooStale, self.too_stale(version, open.round));
        }
        if !self.has_task(worker, version) || !open.is_awaited(worker) {
            let detail = format!(
                "version {version} is not asked of this worker (any more): the run is {} in version {}",
                phase.label(),
                open.round
            );
            return Decision::reject(RejectReason::StaleRound, detail);
        }
        Decision::Accept
    }

    /// Explains why an update of that version is refused for its age.
    pub(super) fn too_stale(&self, version: u64, round: u64) -> String {
        format!(
            "trained on version {version}, the run is at {round}: {} versions behind, at most {} are accepted",
            round - version,
            self.rules.max_staleness()
        )
    }
}

/// Pace of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "Option<AsyncRound>", into = "Option<AsyncRound>")]
pub(super) enum Pace {
    /// The cohort trains one version together, and the round closes when it has answered.
    Rounds,
    /// Each worker has a task of its own, and a full buffer makes a version.
    Buffered(AsyncRound),
}

impl From<Option<AsyncRound>> for Pace {
    fn from(tasks: Option<AsyncRound>) -> Self {
        tasks.map_or(Self::Rounds, Self::Buffered)
    }
}

impl From<Pace> for Option<AsyncRound> {
    fn from(pace: Pace) -> Self {
        match pace {
            Pace::Rounds => None,
            Pace::Buffered(tasks) => Some(tasks),
        }
    }
}

impl Pace {
    /// Creates the pace that a run file asks for, with the tasks and the buffer that were stored.
    pub(super) fn new(rules: Option<AsyncSpec>, async_state: AsyncState) -> Self {
        let tasks = |rules| AsyncRound {
            rules,
            async_state,
            deadlines: BTreeMap::new(),
            untold: Vec::new(),
            late: BTreeSet::new(),
        };
        rules.map(tasks).into()
    }

    /// Tells whether the run has no rounds that anybody waits for.
    pub(super) fn is_buffered(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    /// The durable facts of a run without rounds.
    pub(super) fn async_state(&self) -> Option<&AsyncState> {
        match self {
            Self::Rounds => None,
            Self::Buffered(tasks) => Some(&tasks.async_state),
        }
    }

    /// The order that a worker has, which in rounds is the same for all.
    pub(super) fn task_of(&self, worker: &str, open: &OpenRound) -> Task {
        match self {
            Self::Rounds => Task { round: open.round, due_at: open.deadline_at },
            Self::Buffered(tasks) => tasks.task_of(worker, open),
        }
    }

    /// The updates that a commit counts.
    pub(super) fn counted(&self, open: &OpenRound) -> Vec<Counted> {
        let Self::Buffered(tasks) = self else { return open.counted() };
        let counted = |one: &Buffered| Counted { worker: one.worker.clone(), facts: one.facts };
        tasks.async_state.buffer.iter().map(counted).collect()
    }

    /// Forgets the tasks of a run without rounds, and at its end the buffer, too.
    pub(super) fn abandon(&mut self, is_over: bool, open: &mut OpenRound) {
        let Self::Buffered(tasks) = self else { return };
        open.cohort.clear();
        tasks.async_state.tasks.clear();
        tasks.deadlines.clear();
        if is_over {
            tasks.async_state.buffer.clear();
        }
    }
}
