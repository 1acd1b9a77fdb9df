//! Requests updates for the open round: first from the cohort, then from substitutes, and then again from
//! members that declined, are late or failed a secure-aggregation check.
//!
//! Substitutes are persisted before they get an assignment, and every attempt sets the timer that ends it.
//! `lifecycle` decides when the round closes.

use super::{
    Action, MachineSettings, MemberState, Millis, open_round::OpenRound, roster::WorkerRoster,
    schedule::RoundSchedule,
};
use algorithms::cohort;
use proto::{event::RunEvent, v1::AbandonReason};

/// The delay before a cohort in which every member declined is asked again.
const PAUSE: Millis = 2_000;

/// A view of the parts of the state machine that are needed to request updates.
pub(super) struct RoundAttempts<'a> {
    pub(super) rules: &'a MachineSettings,
    pub(super) now: Millis,
    pub(super) pace: &'a RoundSchedule,
    pub(super) roster: &'a mut WorkerRoster,
    pub(super) open: &'a mut OpenRound,
}

impl RoundAttempts<'_> {
    /// Sets the deadline of a new round and sends assignments to its cohort.
    pub(super) fn begin(&mut self, out: &mut Vec<Action>) {
        self.open.opened_at = self.now;
        self.open.shortfalls = 0;
        let round = self.open.round;
        let cohort = self.open.names();
        let deadline_s = self.rules.timeout_s();
        out.push(Action::Publish(RunEvent::RoundOpened { round, cohort: cohort.clone(), deadline_s }));
        self.open.arm_deadline(self.now + self.rules.deadline_ms, out);
        self.open.motions.clear();
        self.open.schedule_stall_check(self.now + self.rules.stuck_ms, out);
        for worker in cohort {
            if self.roster.is_connected(&worker) {
                self.assign(&worker, out);
            }
        }
    }

    /// Sends a cohort member its assignment.
    pub(super) fn assign(&mut self, worker: &str, out: &mut Vec<Action>) {
        let task = self.pace.task_of(worker, self.open);
        self.open.assign(worker, task, self.roster, self.now, out);
    }

    /// Gives a member that declined or was rejected another try in the same round. An invalid update is likely to
    /// be sent again, and counts towards quarantine, so it is requested only if the round needs it.
    pub(super) fn retry(&mut self, worker: &str, out: &mut Vec<Action>) {
        let is_wanted = match self.open.cohort.get(worker) {
            Some(MemberState::Declined) => true,
            Some(MemberState::Rejected(_)) => self.open.is_short(self.rules),
            _ => false,
        };
        if !is_wanted || self.roster.is_quarantined(worker) || !self.roster.is_connected(worker) {
            return;
        }
        if self.pace.is_buffered() {
            // The worker is now idle, and the scheduler persists its next task.
            self.open.cohort.remove(worker);
        } else {
            self.open.cohort.insert(worker.to_owned(), MemberState::Training);
            self.assign(worker, out);
        }
    }

    /// Moves the deadline of a round without a timeout if a member is still working. Returns whether it did.
    pub(super) fn postpone_deadline(&mut self, out: &mut Vec<Action>) -> bool {
        let training = self.open.cohort.iter().filter(|(_, member)| **member == MemberState::Training);
        let training = training.map(|(worker, _)| worker.as_str());
        let Some(until) = self.open.motions.working_until(training, self.rules.silence_ms, self.now) else {
            return false;
        };
        self.open.arm_deadline(until.min(self.now + self.rules.deadline_ms), out);
        true
    }

    /// Reports newly stalled workers and schedules the next stall check.
    pub(super) fn check_stalls(&mut self, out: &mut Vec<Action>) {
        for worker in self.stuck_among(&self.open.names()) {
            let Some(seconds) = self.open.motions.mark_reported(&worker, self.now) else { continue };
            let round = self.pace.task_of(&worker, self.open).round;
            out.push(Action::Publish(RunEvent::WorkerStuck { round, worker, seconds }));
        }
        let next = self.open.motions.next_check(self.now, self.rules.stuck_ms);
        self.open.schedule_stall_check(next, out);
    }

    /// Returns those of `workers` that are connected but make no progress.
    pub(super) fn stuck_among(&self, workers: &[String]) -> Vec<String> {
        self.open.stuck_among(workers, self.roster, self.now, self.rules)
    }

    /// Assigns substitutes when the round has too few updates and no member is still training.
    pub(super) fn ask_substitutes(&mut self, out: &mut Vec<Action>) {
        self.open.attempt += 1;
        let substitutes = self.substitutes();
        if substitutes.is_empty() {
            self.open.attempt -= 1;
            return self.end_attempt(out);
        }
        self.add_substitutes(&substitutes, out);
        self.open.arm_attempt(self.open.deadline_at, out);
        for worker in substitutes {
            if self.roster.is_connected(&worker) {
                self.assign(&worker, out);
            }
        }
    }

    /// Ends the attempt early if every member has declined, because no update can arrive. A worker that joins
    /// meanwhile still gets the rest of the round's time.
    fn end_attempt(&mut self, out: &mut Vec<Action>) {
        let at = self.now + PAUSE;
        if at < self.open.deadline_at && self.open.is_waiting_futile(self.roster, self.rules) {
            self.open.arm_attempt(at, out);
        }
    }

    /// Samples workers outside the cohort to replace the missing updates.
    pub(super) fn substitutes(&self) -> Vec<String> {
        if self.rules.rate.is_some() || self.rules.secure || self.rules.fixed_members {
            return Vec::new();
        }
        let missing = self.rules.min_updates - self.open.updates();
        let mut idle = self.roster.eligible(self.open.round, self.rules);
        idle.retain(|worker| !self.open.cohort.contains_key(*worker));
        let attempt = u64::from(self.open.attempt);
        let drawn = cohort::sample(self.rules.seed, self.open.round, attempt, &idle, missing);
        drawn.into_iter().map(str::to_owned).collect()
    }

    /// Adds substitutes to the cohort, and persists that before they get assignments.
    fn add_substitutes(&mut self, substitutes: &[String], out: &mut Vec<Action>) {
        out.push(Action::Publish(RunEvent::RoundShort {
            round: self.open.round,
            updates: self.open.updates(),
            needed: self.open.needed(self.rules).max(self.rules.min_updates),
            substitutes: substitutes.to_vec(),
        }));
        self.roster.members.extend(substitutes.iter().cloned());
        self.open.add_members(substitutes);
        out.push(Action::Persist);
    }

    /// Starts another attempt at the same round: sets a new deadline, adds substitutes and reassigns every
    /// member without an accepted update.
    pub(super) fn ask_again(&mut self, substitutes: &[String], out: &mut Vec<Action>) {
        self.add_substitutes(substitutes, out);
        let members = self.open.names();
        let stuck = self.stuck_among(&members);
        self.open.arm_deadline(self.now + self.rules.deadline_ms, out);
        for worker in members {
            let is_counted = matches!(self.open.cohort.get(&worker), Some(MemberState::Counted(_)));
            if is_counted || self.roster.is_quarantined(&worker) || !self.roster.is_connected(&worker) {
                continue;
            }
            // A stalled worker would ignore a repeated assignment, so cancel its job first. Without a timeout, it may
            // still be working.
            if stuck.contains(&worker) && self.rules.silence_ms.is_none() {
                let worker = worker.clone();
                let reason = AbandonReason::Deadline;
                out.push(Action::Abandon { worker, round: self.open.round, reason });
            }
            self.open.cohort.insert(worker.clone(), MemberState::Training);
            self.assign(&worker, out);
        }
    }

    /// Reassigns the members that failed a secure-aggregation check, if their retry is due.
    pub(super) fn ask_objectors(&mut self, out: &mut Vec<Action>) {
        for worker in self.open.due_objectors(self.now, self.rules, out) {
            if self.roster.is_connected(&worker) {
                self.open.cohort.insert(worker.clone(), MemberState::Training);
                self.assign(&worker, out);
            }
        }
    }
}
