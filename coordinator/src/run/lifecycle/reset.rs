//! Resets client states. This is needed when a worker loses its state, or when the coordinator is restored
//! from a backup that lacks rounds which the workers' states include.
//!
//! All workers then start from an empty state, as do the server vectors that are means of client states. For
//! example, SCAFFOLD's `c` remains the mean of all `c_i`, as in a new run. The reset happens while no worker
//! is training, so that no update based on an old state is accepted.

use super::persistence::retry_on_full_disk;
use crate::{
    aggregation::shared_run::SharedRun,
    fleet::command::ResumeError,
    machine::{MemberState, RoundMachine, RunPhase},
    run::RunContext,
    store::{RunRecord, Store},
};
use algorithms::Vectors;
use proto::event::RunEvent;
use std::sync::Arc;

/// A requested reset of the client states.
#[derive(Debug, Default)]
pub(crate) struct PendingReset {
    /// The reason for the reset, while it is pending.
    reason: Option<String>,
    /// Whether the run was paused for the reset and resumes automatically afterwards.
    resumes: bool,
    /// Whether a reset has happened since startup. A backup can only be restored while the coordinator is
    /// stopped.
    is_done: bool,
}

impl PendingReset {
    /// Returns whether the run is paused only for the reset, and not by an operator.
    pub(crate) fn holds_run(&self) -> bool {
        self.resumes
    }

    /// Records that the run is paused for the reset.
    pub(crate) fn hold_run(&mut self) {
        self.resumes = true;
    }

    /// Clears that record, and returns whether the run was paused for the reset.
    pub(crate) fn release_run(&mut self) -> bool {
        std::mem::take(&mut self.resumes)
    }

    /// Returns whether a reset is pending.
    pub(crate) fn is_due(&self) -> bool {
        self.reason.is_some()
    }

    /// Requests a reset for when no worker is training. `is_restored` means that a worker knows more rounds
    /// than the coordinator, which needs only one reset per startup.
    pub(crate) fn request(&mut self, run: &SharedRun, reason: String, is_restored: bool) {
        if check_reset(run).is_ok() && !(is_restored && self.is_done) {
            self.reason = Some(reason);
        }
    }

    /// Performs the pending reset, if any. Returns the new record and the event to log.
    pub(crate) async fn apply(
        &mut self,
        parts: &RunContext,
        shared: &SharedRun,
        record: RunRecord,
    ) -> Result<(RunRecord, Option<RunEvent>), ResumeError> {
        let Some(reason) = self.reason.take() else { return Ok((record, None)) };
        let reset = retry_on_full_disk(parts, shared, || with_empty_states(&parts.store, &record)).await;
        let record = reset.ok_or(ResumeError::Interrupted)??;
        self.is_done = true;
        let event = RunEvent::StatesReset { round: record.round, reason };
        Ok((record, Some(event)))
    }
}

/// Rejects a reset if the run has no client state, or if it is private and its guarantee depends on past
/// participation.
pub(crate) fn check_reset(run: &SharedRun) -> Result<(), ResumeError> {
    if !run.plan.algorithm().is_some_and(|algorithm| run.spec.has_client_state(algorithm.as_ref())) {
        return Err(ResumeError::NoStates);
    }
    if run.plan.pipeline().is_private() { Err(ResumeError::PrivateStates) } else { Ok(()) }
}

/// Returns a record in which every worker starts from an empty client state.
async fn with_empty_states(store: &Arc<Store>, record: &RunRecord) -> Result<RunRecord, ResumeError> {
    let store = Arc::clone(store);
    let mut record = record.clone();
    let reset = move || -> Result<RunRecord, String> {
        let algorithm = record.algorithm_with_layout().map_err(|error| error.to_string())?;
        let length = record.length as usize;
        let empty = |name: &&'static str| {
            let values = vec![algorithm.initial(name); algorithm.length_of(name, length)];
            ((*name).to_owned(), Arc::new(values))
        };
        if record.has_model() {
            let reset_vectors: Vectors = algorithm.mirrored().iter().map(empty).collect();
            record.vectors.extend(store.blobs().put_all(&reset_vectors).map_err(|error| error.to_string())?);
        }
        record.invalidate_client_states();
        Ok(record)
    };
    let reset = tokio::task::spawn_blocking(reset).await.map_err(|error| error.to_string());
    reset.flatten().map_err(ResumeError::Damaged)
}

/// Returns whether a worker's decline answers an assignment from before a reset, which has the same round number as the
/// one after it. A worker that must start from an empty state cannot have lost one.
pub(crate) fn is_outdated_decline(record: &RunRecord, worker: &str, cause: &causes::Cause) -> bool {
    cause.is(causes::Code::ClientStateLost)
        && record.resets_client_state(record.committed.get(worker).copied())
}

/// Returns whether no worker is computing an update.
pub(crate) fn is_idle(machine: &RoundMachine) -> bool {
    if machine.rules().secure && machine.opening().is_some() {
        // A worker masks only one update per round, so an open secure round must finish first.
        return false;
    }
    let trains = |(worker, member): (&String, &MemberState)| {
        *member == MemberState::Training && machine.is_connected(worker)
    };
    match machine.phase() {
        RunPhase::Waiting | RunPhase::Paused => true,
        RunPhase::Training => !machine.cohort().iter().any(trains),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Event, MachineSettings, RestoredState, RoundOpening};
    use spec::RunSpec;

    #[test]
    fn a_paused_secure_round_finishes_before_client_states_are_reset() {
        let is_quiet_with = |rest: &str| {
            let text = "name='r'\nrounds=3\n[model]\nkind='flat'\nparameters=4\n[data]\nname='none'\n";
            let spec = RunSpec::from_toml(&format!("{text}{rest}")).unwrap();
            let cohort = ["a", "b", "c"].map(str::to_owned).to_vec();
            let opening = Some(RoundOpening { round: 0, cohort, secret: None });
            let restored = RestoredState { paused: true, opening, ..RestoredState::default() };
            let mut machine = RoundMachine::new(MachineSettings::from(&spec), restored);
            machine.handle(Event::Start, 0);
            is_idle(&machine)
        };
        assert_eq!(["", "[secure]\n"].map(is_quiet_with), [true, false]);
    }
}
