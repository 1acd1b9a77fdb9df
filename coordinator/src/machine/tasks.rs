//! Task scheduling in an asynchronous run: assigns idle workers, decides when to commit the buffer, and
//! reports when no worker is available.

use super::{
    Action, BufferedUpdate, MachineSettings, MachineTimer, MemberState, Millis, RunPhase, StoredUpdate,
    UpdateRejection, UpdateStats,
    open_round::{MAX_ATTEMPTS, OpenRound},
    roster::WorkerRoster,
    schedule::AsyncRound,
};
use algorithms::cohort;
use proto::{
    digest::Digest,
    event::RunEvent,
    v1::{AbandonReason, RejectReason},
};
use std::collections::BTreeSet;

/// The step that the machine takes after the tasks have changed.
#[must_use]
#[derive(Debug)]
pub(super) enum NextStep {
    /// Wait for the next event.
    Wait,
    /// Commit the buffer.
    Commit,
    /// Open the next version, or end the run.
    Advance,
    /// Fail the run for this reason.
    Fail(String),
}

/// A view of the tasks, the buffer and the other parts of the state machine that scheduling changes.
pub(super) struct TaskScheduler<'a> {
    pub(super) rules: &'a MachineSettings,
    /// Time of the event that is being handled.
    pub(super) now: Millis,
    pub(super) phase: &'a mut RunPhase,
    pub(super) state: &'a mut AsyncRound,
    pub(super) roster: &'a mut WorkerRoster,
    pub(super) open: &'a mut OpenRound,
    pub(super) out: &'a mut Vec<Action>,
}

impl TaskScheduler<'_> {
    /// Opens the first version, or continues after a pause.
    pub(super) fn open(&mut self) -> NextStep {
        *self.phase = RunPhase::Training;
        self.open.opened_at = self.now;
        self.roster.end_waiting();
        self.open.schedule_stall_check(self.now + self.rules.stuck_ms, self.out);
        self.announce()
    }

    /// Continues after a restart. Every worker keeps its task and gets a new deadline.
    pub(super) fn resume(&mut self) -> NextStep {
        self.out.push(Action::Publish(RunEvent::Resumed { round: self.open.round }));
        *self.phase = RunPhase::Training;
        self.open.opened_at = self.now;
        for worker in self.open.names() {
            self.arm(&worker);
        }
        self.open.schedule_stall_check(self.now + self.rules.stuck_ms, self.out);
        self.fill(false)
    }

    /// Opens the next version and assigns it to the idle workers.
    pub(super) fn open_next(&mut self) -> NextStep {
        *self.phase = RunPhase::Training;
        // Reschedule the pending stall check with the new version's token.
        let due = self.open.motions.motion_at;
        let look = if due > self.now { due } else { self.now + self.rules.stuck_ms };
        self.open.schedule_stall_check(look, self.out);
        self.announce()
    }

    /// Assigns the idle workers, and publishes their names ahead of the assignments.
    fn announce(&mut self) -> NextStep {
        let before: BTreeSet<String> = self.open.cohort.keys().cloned().collect();
        let at = self.out.len();
        let next = self.fill(false);
        let asked = self.open.cohort.keys().filter(|worker| !before.contains(*worker));
        let cohort: Vec<String> = asked.cloned().collect();
        if !cohort.is_empty() {
            let round = self.open.round;
            let deadline_s = self.rules.timeout_s();
            self.out.insert(at, Action::Publish(RunEvent::RoundOpened { round, cohort, deadline_s }));
        }
        next
    }

    /// Sets the deadline of a worker's task.
    fn arm(&mut self, worker: &str) {
        let at = self.now + self.rules.deadline_ms;
        let version = self.state.task_of(worker, self.open).round;
        self.state.deadlines.insert(worker.to_owned(), at);
        self.out.push(Action::Arm { token: MachineTimer::Task { worker: worker.to_owned(), version }, at });
    }

    /// Adds an accepted update, whose values are already on disk, to the buffer.
    pub(super) fn store(
        &mut self,
        worker: &str,
        version: u64,
        stats: UpdateStats,
        kept: StoredUpdate,
    ) -> NextStep {
        self.state.end_task(worker, self.open);
        self.roster.reset_strikes(worker);
        self.open.shortfalls = 0;
        self.roster.committed.insert(worker.to_owned(), version);
        let round = self.open.round;
        let worker = worker.to_owned();
        let staleness = round.saturating_sub(version);
        self.state.late.remove(&worker);
        self.state.untold.push((worker.clone(), version));
        let buffer = &mut self.state.async_state.buffer;
        buffer.push(BufferedUpdate { worker: worker.clone(), version, staleness, facts: stats, kept });
        self.out.push(Action::Publish(RunEvent::UpdateBuffered {
            round,
            worker,
            version,
            staleness,
            weight: self.state.rules.weight(staleness),
            examples: stats.examples,
            train_loss: stats.train_loss,
            seconds: stats.seconds,
            digest: kept.digest,
            buffered: buffer.len(),
            buffer_size: self.state.rules.buffer_size(),
        }));
        self.fill(true)
    }

    /// Abandons a task that has passed its deadline.
    pub(super) fn expire(&mut self, worker: &str, version: u64) -> NextStep {
        let is_due = self.state.deadlines.get(worker).is_some_and(|due| self.now >= *due);
        if !is_due || !self.state.has_task(worker, version) || !self.open.is_awaited(worker) {
            return NextStep::Wait;
        }
        let is_training = self.open.cohort.get(worker) == Some(&MemberState::Training);
        if is_training && self.open.motions.working_until([worker], self.rules.silence_ms, self.now).is_some()
        {
            self.arm(worker);
            return NextStep::Wait;
        }
        let workers = vec![worker.to_owned()];
        let stuck = self.open.stuck_among(&workers, self.roster, self.now, self.rules);
        self.out.push(Action::Publish(RunEvent::Late { round: version, workers, stuck }));
        self.abandon(worker, version);
        self.state.late.insert(worker.to_owned());
        self.fill(true)
    }

    /// Ends a task, and tells its worker to stop.
    fn abandon(&mut self, worker: &str, version: u64) {
        if self.roster.is_connected(worker) {
            let reason = AbandonReason::Deadline;
            self.out.push(Action::Abandon { worker: worker.to_owned(), round: version, reason });
        }
        self.state.end_task(worker, self.open);
    }

    /// Empties the buffer once its version is committed.
    pub(super) fn confirm(&mut self, digest: Digest) -> NextStep {
        let participants = std::mem::take(&mut self.state.async_state.buffer).len();
        let round = self.open.round;
        self.out.push(Action::Publish(RunEvent::RoundCommitted {
            round,
            participants,
            model_digest: digest,
        }));
        self.acknowledge_updates();
        self.roster.population_before = self.roster.members.len();
        self.open.round += 1;
        self.open.rejected = 0;
        self.open.opened_at = self.now;
        self.open.retain_unanswered();
        // This invalidates the old version's deadline timers.
        self.open.deadline_at = self.now;
        if self.open.round < self.rules.rounds {
            self.give_up_stale();
        }
        NextStep::Advance
    }

    /// Ends the tasks whose updates would now be rejected as too stale.
    fn give_up_stale(&mut self) {
        let round = self.open.round;
        let most = self.state.rules.max_staleness();
        let mut tasks = self.state.async_state.tasks.clone();
        tasks.retain(|_, version| round - *version > most);
        for (worker, version) in tasks {
            let refusal = UpdateRejection::new(RejectReason::TooStale, self.state.too_stale(version, round));
            self.open.note_rejection(&worker, version, &refusal, self.out);
            self.abandon(&worker, version);
        }
    }

    /// Requests a commit if the buffer is full. Otherwise assigns idle workers, or reports what is missing.
    /// `changed` means that state has changed which must be persisted before any worker is notified.
    pub(super) fn fill(&mut self, changed: bool) -> NextStep {
        if *self.phase != RunPhase::Training {
            return NextStep::Wait;
        }
        let buffered = self.state.async_state.buffer.len();
        let (fresh, late) = self.free();
        let enough = buffered >= self.rules.min_updates.max(1);
        let alone = fresh.is_empty() && !self.expects_update();
        if buffered >= self.state.rules.buffer_size() || (enough && alone) {
            return NextStep::Commit;
        }
        let training = self.open.training();
        let places = self.state.rules.concurrency().unwrap_or(usize::MAX).saturating_sub(training);
        let drawn = |from: &[String], places: usize| -> Vec<String> {
            let names: Vec<&str> = from.iter().map(String::as_str).collect();
            let drawn = cohort::sample(self.rules.seed, self.open.round, buffered as u64, &names, places);
            drawn.into_iter().map(str::to_owned).collect()
        };
        let mut chosen = drawn(&fresh, places);
        chosen.extend(drawn(&late, places - chosen.len().min(places)));
        self.begin(&chosen, changed);
        if self.open.training() == 0 {
            self.idle();
        }
        NextStep::Wait
    }

    /// Returns the connected workers that can be assigned this version, split into punctual and previously
    /// late ones.
    fn free(&self) -> (Vec<String>, Vec<String>) {
        // Workers with an incompatible model are assigned only if no other worker is available.
        let is_able = |worker: &String| !self.roster.is_quarantined(worker) && self.roster.is_able(worker);
        let any_is_able = self.roster.connected().any(is_able);
        let free = self.roster.connected().filter(|worker| self.may_train(worker));
        let free = free.filter(|worker| self.roster.is_able(worker) || !any_is_able);
        free.cloned().partition(|worker| !self.state.late.contains(worker))
    }

    fn may_train(&self, worker: &str) -> bool {
        !self.roster.is_quarantined(worker)
            && !self.open.cohort.contains_key(worker)
            && self.roster.committed.get(worker) != Some(&self.open.round)
    }

    /// Returns whether another update can be expected, from a running task or from a worker that may
    /// reconnect.
    fn expects_update(&self) -> bool {
        let is_late = |worker: &String| self.state.late.contains(worker);
        let trains =
            |(worker, member): (&String, &MemberState)| *member == MemberState::Training && !is_late(worker);
        self.open.cohort.iter().any(trains)
            || self.roster.lost().any(|worker| self.may_train(worker) && !is_late(worker))
    }

    /// Assigns the newest version to the chosen workers, and persists that before notifying them.
    fn begin(&mut self, chosen: &[String], changed: bool) {
        let round = self.open.round;
        self.roster.members.extend(chosen.iter().cloned());
        self.open.add_members(chosen);
        self.state.async_state.tasks.extend(chosen.iter().map(|worker| (worker.clone(), round)));
        if changed || !chosen.is_empty() {
            self.out.push(Action::Persist);
        }
        self.acknowledge_updates();
        if !chosen.is_empty() {
            self.roster.end_waiting();
        }
        for worker in chosen {
            self.arm(worker);
            let task = self.state.task_of(worker, self.open);
            self.open.assign(worker, task, self.roster, self.now, self.out);
        }
    }

    /// Acknowledges the updates that are now durable.
    fn acknowledge_updates(&mut self) {
        for (worker, round) in std::mem::take(&mut self.state.untold) {
            if self.roster.is_connected(&worker) {
                self.out.push(Action::Closed { worker, round, included: true });
            }
        }
    }

    /// Handles the case that no worker is training: schedules a retry for those that declined, or waits for
    /// new workers.
    fn idle(&mut self) {
        if self.open.any_has_refused() && self.now >= self.open.deadline_at {
            self.open.attempt += 1;
            return self.open.arm_deadline(self.now + self.rules.deadline_ms, self.out);
        }
        let eligible = self.roster.available().count();
        // All connected workers have already trained this version.
        let missing = self.rules.min_updates.saturating_sub(self.state.async_state.buffer.len()).max(1);
        self.roster.publish_waiting(eligible, eligible + missing, self.out);
    }

    /// Assigns the workers that declined again, unless another worker is training.
    pub(super) fn ask_refused(&mut self) -> NextStep {
        if self.open.training() > 0 || !self.open.any_has_refused() {
            return NextStep::Wait;
        }
        self.open.count_shortfall();
        self.open.forget_refusals();
        if self.open.shortfalls >= MAX_ATTEMPTS {
            return NextStep::Fail(format!(
                "version {} got no update: every worker declined or was rejected {MAX_ATTEMPTS} times{}",
                self.open.round,
                self.open.last_refusal()
            ));
        }
        self.fill(false)
    }
}
