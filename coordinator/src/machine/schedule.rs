//! Whether a run is synchronous or asynchronous (`[async]` in the run file), and the state of an asynchronous
//! run.
//!
//! In an asynchronous run, each worker trains on the model version that was newest when it was assigned. That
//! assignment is its *task*. Updates collect in a buffer, and a full buffer produces the next version. The
//! run's round number is the version number, and the cohort is the workers that are training. Three rules
//! differ from synchronous rounds:
//!
//! * An update is durable before it is acknowledged. The buffer survives a crash, and a task ends once its
//!   update is in it.
//! * A worker trains each version at most once, because the same task would sample the same batches.
//! * An idle worker is assigned at once, up to the concurrency limit. A worker that is disconnected, late or
//!   too many versions behind loses its slot.

use super::{
    AcceptedUpdate, Millis, RunPhase, StoredUpdate, UpdateStats, UploadDecision,
    open_round::{OpenRound, TrainingTask},
};
use proto::v1::RejectReason;
use serde::{Deserialize, Serialize};
use spec::AsyncSpec;
use std::collections::{BTreeMap, BTreeSet};

/// An update that is in the buffer or being committed. It is persisted with the run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BufferedUpdate {
    /// Name of the worker that trained it.
    pub worker: String,
    /// The model version that the update was trained on.
    pub version: u64,
    /// How many versions the model had advanced when the update arrived.
    pub staleness: u64,
    /// The update's example count, loss and training time.
    pub facts: UpdateStats,
    /// The digest of the stored values, and the remaining metadata needed to aggregate them.
    pub kept: StoredUpdate,
}

/// The persistent state of an asynchronous run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AsyncState {
    /// The workers that are training, each with the model version it trains on.
    pub tasks: BTreeMap<String, u64>,
    /// Accepted updates, in order of arrival.
    pub buffer: Vec<BufferedUpdate>,
}

/// The tasks and buffer of an asynchronous run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct AsyncRound {
    pub(super) rules: AsyncSpec,
    #[serde(rename = "ongoing")]
    pub(super) async_state: AsyncState,
    /// Deadline of each worker's task.
    pub(super) deadlines: BTreeMap<String, Millis>,
    /// Accepted updates that are not yet acknowledged, as (worker, version).
    pub(super) untold: Vec<(String, u64)>,
    /// Workers whose last task timed out. They are assigned last, and the run does not wait for them.
    pub(super) late: BTreeSet<String>,
}

impl AsyncRound {
    /// Returns whether a worker is training on this version.
    pub(super) fn has_task(&self, worker: &str, version: u64) -> bool {
        self.async_state.tasks.get(worker) == Some(&version)
    }

    /// Removes a worker's task.
    pub(super) fn end_task(&mut self, worker: &str, open: &mut OpenRound) {
        self.async_state.tasks.remove(worker);
        self.deadlines.remove(worker);
        open.cohort.remove(worker);
        open.motions.forget(worker);
    }

    /// Returns a worker's current task, or the task that it would be assigned.
    pub(super) fn task_of(&self, worker: &str, open: &OpenRound) -> TrainingTask {
        TrainingTask {
            round: self.async_state.tasks.get(worker).copied().unwrap_or(open.round),
            due_at: self.deadlines.get(worker).copied().unwrap_or(open.deadline_at),
        }
    }

    /// Decides whether a worker may upload an update. Called before the payload is sent.
    pub(super) fn offer(
        &self,
        worker: &str,
        version: u64,
        open: &OpenRound,
        phase: &RunPhase,
    ) -> UploadDecision {
        if open.round.saturating_sub(version) > self.rules.max_staleness() {
            return UploadDecision::reject(RejectReason::TooStale, self.too_stale(version, open.round));
        }
        if !self.has_task(worker, version) || !open.is_awaited(worker) {
            let detail = format!(
                "version {version} is not, or no longer, assigned to this worker: the run is {} in version {}",
                phase.label(),
                open.round
            );
            return UploadDecision::reject(RejectReason::StaleRound, detail);
        }
        UploadDecision::Accept
    }

    /// Returns the rejection message for an update that is too stale.
    pub(super) fn too_stale(&self, version: u64, round: u64) -> String {
        format!(
            "trained on version {version}, the run is at {round}: {} versions behind, at most {} are accepted",
            round - version,
            self.rules.max_staleness()
        )
    }
}

/// Whether a run is synchronous or asynchronous.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "Option<AsyncRound>", into = "Option<AsyncRound>")]
pub(super) enum RoundSchedule {
    /// Synchronous: the whole cohort trains on one version, and the round closes when it has answered.
    Rounds,
    /// Asynchronous: each worker has a separate task, and a full buffer produces a version.
    Buffered(AsyncRound),
}

impl From<Option<AsyncRound>> for RoundSchedule {
    fn from(tasks: Option<AsyncRound>) -> Self {
        tasks.map_or(Self::Rounds, Self::Buffered)
    }
}

impl From<RoundSchedule> for Option<AsyncRound> {
    fn from(pace: RoundSchedule) -> Self {
        match pace {
            RoundSchedule::Rounds => None,
            RoundSchedule::Buffered(tasks) => Some(tasks),
        }
    }
}

impl RoundSchedule {
    /// Selects the schedule from the run file's `[async]` section, and restores the stored tasks and buffer.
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

    /// Returns whether the run is asynchronous.
    pub(super) fn is_buffered(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    /// Returns the persistent state of an asynchronous run.
    pub(super) fn async_state(&self) -> Option<&AsyncState> {
        match self {
            Self::Rounds => None,
            Self::Buffered(tasks) => Some(&tasks.async_state),
        }
    }

    /// Returns a worker's task. In a synchronous run, all workers have the same task.
    pub(super) fn task_of(&self, worker: &str, open: &OpenRound) -> TrainingTask {
        match self {
            Self::Rounds => TrainingTask { round: open.round, due_at: open.deadline_at },
            Self::Buffered(tasks) => tasks.task_of(worker, open),
        }
    }

    /// Returns the updates that the next commit aggregates.
    pub(super) fn accepted_updates(&self, open: &OpenRound) -> Vec<AcceptedUpdate> {
        let Self::Buffered(tasks) = self else { return open.accepted_updates() };
        let counted = |one: &BufferedUpdate| AcceptedUpdate { worker: one.worker.clone(), facts: one.facts };
        tasks.async_state.buffer.iter().map(counted).collect()
    }

    /// Clears the tasks of an asynchronous run, and also its buffer if the run has ended.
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
