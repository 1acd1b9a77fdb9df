//! The virtual coordinator's in-memory state, which a crash erases, and the invariants checked on it.

use super::{
    sessions::{Sessions, number},
    store::VirtualStore,
    uploads::{RoundUploads, UploadCall},
    virtual_coordinator::Input,
    virtual_worker::PREDICTIONS,
    world::World,
};
use crate::schedules::{ByzantineBehaviour, Millis, invariants};
use coordinator::machine::{
    Action, Event, MachineTimer, MemberState, PredictionTotals, RoundMachine, RunPhase, UpdateRejection,
    UploadDecision,
};
use proto::{event::RunEvent, v1::RejectReason};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The coordinator's in-memory state.
#[derive(Debug, Default)]
pub(super) struct CoordinatorMemory {
    /// `None` while the coordinator is down.
    pub(super) machine: Option<RoundMachine>,
    pub(super) sessions: Sessions,
    pub(super) uploads: RoundUploads,
    pub(super) timers: BTreeSet<(Millis, MachineTimer)>,
    /// Whether a commit is on its way to the disk.
    pub(super) is_committing: bool,
    /// In an asynchronous run, updates that arrived during a commit.
    pub(super) held: Vec<UploadCall>,
    /// Actions that wait for the disk, and those that came after them.
    pub(super) due: VecDeque<Action>,
    pub(super) inbox: VecDeque<Input>,
    /// Backoff before the next write attempt.
    pub(super) pause: Millis,
    /// Number of further actions before an injected crash.
    pub(super) fuse: Option<u64>,
    pub(super) observed: InvariantState,
}

/// State that the invariant checks keep for one incarnation of the coordinator.
#[derive(Debug, Default)]
pub(super) struct InvariantState {
    /// Consecutive rejections for which each worker was at fault.
    strikes: BTreeMap<String, u32>,
    /// Time at which each worker was last assigned or made progress.
    moved: BTreeMap<String, Millis>,
    /// Deadline that was armed last.
    pub(super) deadline: Millis,
    /// Whether a `Waiting` event was published since the last round opened.
    reported_waiting: bool,
}

/// Workers that the open round waits for.
fn awaited(machine: &RoundMachine) -> impl Iterator<Item = &str> {
    let training = machine.cohort().iter().filter(|(_, member)| **member == MemberState::Training);
    training.map(|(worker, _)| worker.as_str())
}

impl CoordinatorMemory {
    /// Checks between two inputs that every wait has a timeout.
    pub(super) fn check_armed(&self, world: &mut World, store: &VirtualStore) {
        let Some(machine) = &self.machine else { return };
        let phase = machine.phase();
        let round = machine.round();
        let reported_waiting = self.observed.reported_waiting;
        if let Some(async_state) = machine.async_state() {
            let checked = invariants::tasks(phase, round, async_state, &self.timers, reported_waiting);
            world.require("armed", checked);
            let stored = store.record.async_state.as_ref().unwrap_or(async_state);
            let checked = invariants::versions(&store.record.versions, stored, |digest| store.has(digest));
            return world.require("versions", checked);
        }
        let open = *phase == RunPhase::Training;
        let outside = invariants::WaitContext {
            committing: self.is_committing,
            said_waiting: reported_waiting,
            lost: awaited(machine).filter(|worker| open && !machine.is_connected(worker)).collect(),
        };
        world.require("armed", invariants::armed(phase, round, &self.timers, &outside));
    }

    /// Checks that a closing round does not exclude a worker that could still meet the deadline.
    pub(super) fn check_no_early_close(&self, world: &mut World) {
        let Some(machine) = self.machine.as_ref().filter(|machine| machine.async_state().is_none()) else {
            return;
        };
        let awaited: Vec<&str> = awaited(machine).collect();
        world.require(
            "patient",
            invariants::waits_until_deadline(&awaited, world.now, self.observed.deadline),
        );
    }

    /// Checks a verdict, and counts rejections in a row.
    pub(super) fn check_verdict(
        &mut self,
        world: &mut World,
        store: &VirtualStore,
        name: &str,
        decision: &UploadDecision,
    ) {
        let honest = number(name).and_then(|worker| world.byzantine_behaviour(worker)).is_none();
        let strikes = &mut self.observed.strikes;
        let wrong = match decision {
            UploadDecision::Reject(UpdateRejection { reason, detail }) if reason.is_fault() => {
                *strikes.entry(name.to_owned()).or_default() += 1;
                honest.then(|| format!("{name} is honest and was rejected: {detail}"))
            }
            UploadDecision::Accept => {
                strikes.remove(name);
                let quarantined = store.quarantine.contains(name);
                quarantined.then(|| format!("an update of {name} was accepted, which is in quarantine"))
            }
            UploadDecision::Reject(UpdateRejection { reason: RejectReason::Quarantined, .. }) => {
                honest.then(|| format!("{name} is honest and in quarantine"))
            }
            _ => None,
        };
        world.require("quarantine", wrong.map_or(Ok(()), Err));
    }

    /// Checks that workers with too many rejections are quarantined, unless the coordinator is down or
    /// stalled.
    pub(super) fn check_quarantine(&self, world: &mut World, store: &VirtualStore) {
        if self.machine.is_some() && self.due.is_empty() {
            let after = world.spec.vetting.quarantine_after;
            let checked = invariants::quarantine(&self.observed.strikes, after, &store.quarantine);
            world.require("quarantine", checked);
        }
    }

    /// Checks an event as it is published.
    pub(super) fn check_event(&mut self, world: &mut World, event: &RunEvent) {
        match event {
            RunEvent::Waiting { .. } => self.observed.reported_waiting = true,
            RunEvent::RoundOpened { .. } => self.observed.reported_waiting = false,
            RunEvent::UpdateRejected { .. } => world.report.incidents.rejected += 1,
            RunEvent::WorkerDeclined { worker, .. } => {
                let may_refuse = |worker: usize| {
                    world.excused.contains(&worker)
                        || world.byzantine_behaviour(worker) == Some(ByzantineBehaviour::Refuse)
                };
                if !number(worker).is_some_and(may_refuse) {
                    world.require("nobody refuses", Err(format!("{event:?}")));
                }
            }
            _ => {}
        }
    }

    /// Records that a worker made progress on its current task.
    pub(super) fn note_progress(&mut self, world: &World, event: &Event) {
        let Event::Progress { worker, round, .. } = event else { return };
        let is_open = |machine: &RoundMachine| match machine.async_state() {
            Some(async_state) => async_state.tasks.get(worker) == Some(round),
            None => machine.round() == *round && *machine.phase() == RunPhase::Training,
        };
        if self.machine.as_ref().is_some_and(is_open) {
            self.observed.moved.insert(worker.clone(), world.now);
        }
    }

    /// Checks that the machine classifies stragglers correctly at the time it reports them.
    pub(super) fn check_stragglers(&mut self, world: &mut World, actions: &[Action]) {
        for action in actions {
            match action {
                Action::Assign { worker, .. } => {
                    self.observed.moved.insert(worker.clone(), world.now);
                }
                Action::Publish(RunEvent::Late { workers, stuck, .. }) => {
                    world.report.incidents.late += workers.len() as u64;
                    for worker in workers {
                        self.check_straggler(world, worker, stuck.contains(worker));
                    }
                }
                Action::Publish(RunEvent::WorkerStuck { worker, .. }) => {
                    world.report.incidents.named_stuck += 1;
                    self.check_straggler(world, worker, true);
                }
                _ => {}
            }
        }
    }

    fn check_straggler(&self, world: &mut World, worker: &str, stuck: bool) {
        let Some(machine) = &self.machine else { return };
        let moved = self.observed.moved.get(worker).filter(|_| machine.is_connected(worker));
        let silent = moved.map(|moved| world.now - moved);
        let checked = invariants::stragglers(worker, stuck, silent, machine.rules().stuck_ms);
        world.require("stragglers", checked);
    }
}

/// Checks the sums of a federated evaluation.
pub(super) fn check_evaluation(world: &mut World, sums: &PredictionTotals) {
    let most = world.schedule.workers as u64 * PREDICTIONS;
    let sound = sums.loss_sum.is_finite() && sums.correct <= sums.predictions && sums.predictions <= most;
    let checked = if sound { Ok(()) } else { Err(format!("the sums of an evaluation are {sums:?}")) };
    world.require("evaluation", checked);
}
