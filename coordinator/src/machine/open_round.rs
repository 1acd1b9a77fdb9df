//! The state of the open round: its cohort, each member's status, the deadline, stragglers and the secret.
//!
//! An asynchronous run also has an open round. Its number is the newest model version, and its cohort is the
//! workers that are training, each possibly on a different version.

use super::{
    AcceptedUpdate, Action, MachineSettings, MachineTimer, MemberState, Millis, RoundOpening, RunPhase,
    UpdateRejection, UpdateStats, UploadDecision, declines::SiteDeclines, mask_exclusions::MaskExclusions,
    objections::MaskingObjections, roster::WorkerRoster, schedule::RoundSchedule, secrets::RoundSecrets,
    states::WorkerDecline, stragglers::ProgressTracker,
};
use masks::GroupSizes;
use proto::{event::RunEvent, v1::RejectReason};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of attempts in which every member may decline before the run fails.
pub(super) const MAX_ATTEMPTS: u32 = 3;
/// The number of consecutive void rounds after which a run fails. Further rounds would be void for the same
/// reason.
const MAX_VOID_ROUNDS: u32 = 3;
/// The state of a member whose masks do not match those of the others.
const MISMATCHED_MASKS: MemberState = MemberState::Rejected(RejectReason::Masks);

/// A worker's assignment: the round to train, and its deadline.
#[derive(Debug, Clone, Copy)]
pub(super) struct TrainingTask {
    /// The round, or in an asynchronous run the model version to train on.
    pub(super) round: u64,
    /// The time at which the task is abandoned.
    pub(super) due_at: Millis,
}

/// State of the open round, or of the next one if none is open.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct OpenRound {
    /// Number of the round, which is also the number of committed rounds.
    pub(super) round: u64,
    pub(super) cohort: BTreeMap<String, MemberState>,
    /// The masking group of a secure round. It is kept through pauses until the round is committed.
    #[serde(skip)]
    pub(super) circle: Vec<String>,
    /// The number of consecutive void rounds before this one. `void` holds the reason for the last.
    #[serde(skip)]
    pub(super) voids: u32,
    #[serde(skip)]
    pub(super) void: Option<String>,
    /// Workers that are excluded from later masking groups when this round ends.
    #[serde(skip)]
    pub(super) left_out: BTreeSet<String>,
    #[serde(skip)]
    pub(super) exclusions: MaskExclusions,
    /// Members of a secure round whose site owners must resolve an objection.
    #[serde(skip)]
    pub(super) objections: MaskingObjections,
    /// Members whose last decline in this round had a cause that their site owners can repair.
    #[serde(skip)]
    repairable: BTreeSet<String>,
    /// Members whose last decline in this round was due to a full disk.
    #[serde(skip)]
    full_disks: BTreeSet<String>,
    /// The size of the last set of masked updates that left a member with too few neighbours, or 0.
    #[serde(skip)]
    pub(super) gaps: usize,
    /// Whether the run ended while this secure round was being unmasked.
    #[serde(skip)]
    pub(super) is_spent: bool,
    /// Members that report having taken part in later rounds, each with its last round.
    #[serde(skip)]
    pub(super) ahead: BTreeMap<String, u64>,
    /// The number of secure rounds that workers have completed, if this coordinator's data is older.
    #[serde(skip)]
    pub(super) lost: u64,
    /// Members that were sampled more than once, and how many times.
    repeated: BTreeMap<String, usize>,
    /// The number of times that missing updates were requested again, from members or substitutes.
    pub(super) attempt: u32,
    /// The number of deadlines that passed with too few updates.
    pub(super) shortfalls: u32,
    /// The number of updates rejected in this round.
    pub(super) rejected: usize,
    /// The round, the name and the reason of the last worker that declined or was rejected.
    #[serde(skip)]
    refusal: Option<(u64, String, String)>,
    /// The other workers that declined that round or were rejected in it.
    #[serde(skip)]
    other_refusals: SiteDeclines,
    /// The sites that have declined an analysis. It stops once the others have replied.
    #[serde(skip)]
    pub(super) declines: SiteDeclines,
    pub(super) opened_at: Millis,
    pub(super) deadline_at: Millis,
    #[serde(flatten)]
    pub(super) motions: ProgressTracker,
    #[serde(flatten)]
    pub(super) secrets: RoundSecrets,
}

impl OpenRound {
    /// Restores the round that was open when the run was last persisted.
    pub(super) fn restore(round: u64, opening: Option<RoundOpening>) -> Self {
        let mut open = Self { round, ..Self::default() };
        if let Some(opening) = opening {
            open.secrets.secret = opening.secret;
            open.set_cohort(opening.cohort);
        }
        open
    }

    /// Replaces a member's earlier objection or decline.
    pub(super) fn note_decline(&mut self, worker: &str, decline: &WorkerDecline) {
        self.objections.forget(worker);
        self.repairable.remove(worker);
        self.repairable.extend(decline.is_repairable().then(|| worker.to_owned()));
        self.full_disks.remove(worker);
        self.full_disks.extend(decline.is_disk_full().then(|| worker.to_owned()));
    }

    /// Counts an attempt that got too few updates, unless that was for lack of disk space.
    pub(super) fn count_shortfall(&mut self) {
        self.shortfalls += u32::from(!self.awaits_disk_space());
    }

    /// Returns whether a member has declined for lack of disk space. A round that is short of updates waits for it.
    fn awaits_disk_space(&self) -> bool {
        self.full_disks.iter().any(|worker| self.cohort.get(worker) == Some(&MemberState::Declined))
    }

    /// Records why a worker declined or was rejected.
    pub(super) fn note_refusal(&mut self, worker: &str, detail: &str) {
        match self.refusal.replace((self.round, worker.to_owned(), detail.to_owned())) {
            Some((round, other, why)) if round == self.round => self.other_refusals.insert(&other, &why),
            _ => self.other_refusals = SiteDeclines::default(),
        }
        self.other_refusals.remove(worker);
    }

    /// Returns the last recorded reason and the others of its round, formatted as a suffix for a failure message.
    pub(super) fn last_refusal(&self) -> String {
        let others = self.other_refusals.describe("worker", "also failed", "");
        let separator = if others.is_empty() { "" } else { "; " };
        self.refusal.as_ref().map_or_default(|(_, worker, detail)| {
            format!("; the last one was `{worker}`: {detail}{separator}{others}")
        })
    }

    /// Returns the state to persist for an open round, or for an abandoned round whose secret or group must
    /// be reused.
    pub(super) fn opening(&self) -> Option<RoundOpening> {
        let secret = self.secrets.secret.clone();
        if self.cohort.is_empty() && !self.circle.is_empty() {
            return Some(RoundOpening { round: self.round, cohort: self.circle.clone(), secret });
        }
        if self.cohort.is_empty() && secret.is_none() {
            return None;
        }
        let times = |worker: &String| std::iter::repeat_n(worker.clone(), self.draws(worker));
        Some(RoundOpening { round: self.round, cohort: self.cohort.keys().flat_map(times).collect(), secret })
    }

    /// Sets the cohort from a list of names, which may contain repeats.
    pub(super) fn set_cohort(&mut self, drawn: Vec<String>) {
        self.cohort.clear();
        self.add_members(&drawn);
        let mut times = BTreeMap::new();
        for worker in drawn {
            *times.entry(worker).or_insert(0) += 1;
        }
        times.retain(|_, times| *times > 1);
        self.repeated = times;
    }

    /// Adds workers to the cohort in the `Training` state.
    pub(super) fn add_members(&mut self, workers: &[String]) {
        self.cohort.extend(workers.iter().map(|worker| (worker.clone(), MemberState::Training)));
    }

    /// Returns how many times a member was sampled.
    pub(super) fn draws(&self, worker: &str) -> usize {
        self.repeated.get(worker).copied().unwrap_or(1)
    }

    /// Returns the members' names in order.
    pub(super) fn names(&self) -> Vec<String> {
        self.cohort.keys().cloned().collect()
    }

    /// Returns whether an update from this member would still be accepted.
    pub(super) fn is_awaited(&self, worker: &str) -> bool {
        self.cohort.get(worker).is_some_and(is_awaited)
    }

    /// Returns the members that have not answered.
    pub(super) fn unanswered(&self) -> Vec<String> {
        let late = self.cohort.iter().filter(|(_, member)| is_awaited(member));
        late.map(|(worker, _)| worker.clone()).collect()
    }

    /// Removes the members that have answered.
    pub(super) fn retain_unanswered(&mut self) {
        self.cohort.retain(|_, member| is_awaited(member));
    }

    /// Returns the number of members that are still training.
    pub(super) fn training(&self) -> usize {
        self.cohort.values().filter(|member| **member == MemberState::Training).count()
    }

    /// Returns whether a member is still training. The search starts with those that were assigned last.
    pub(super) fn is_any_training(&self) -> bool {
        self.cohort.values().rev().any(|member| *member == MemberState::Training)
    }

    /// Returns the accepted updates, in name order.
    pub(super) fn accepted_updates(&self) -> Vec<AcceptedUpdate> {
        let counted = |(worker, member): (&String, &MemberState)| match member {
            MemberState::Counted(stats) => Some(AcceptedUpdate { worker: worker.clone(), facts: *stats }),
            _ => None,
        };
        self.cohort.iter().filter_map(counted).collect()
    }

    /// Returns the number of accepted updates.
    pub(super) fn updates(&self) -> usize {
        self.cohort.values().filter(|member| matches!(member, MemberState::Counted(_))).count()
    }

    /// Returns whether every member declined or was rejected.
    pub(super) fn all_have_refused(&self) -> bool {
        self.cohort.values().all(is_refusal)
    }

    /// Returns whether any member declined or was rejected.
    pub(super) fn any_has_refused(&self) -> bool {
        self.cohort.values().any(is_refusal)
    }

    /// Removes the members that declined or were rejected, so that they can be assigned again.
    pub(super) fn forget_refusals(&mut self) {
        self.cohort.retain(|_, member| !is_refusal(member));
    }

    /// Counts and publishes the rejection of an update.
    pub(super) fn note_rejection(
        &mut self,
        worker: &str,
        round: u64,
        refusal: &UpdateRejection,
        out: &mut Vec<Action>,
    ) {
        self.rejected += 1;
        out.push(Action::Publish(RunEvent::UpdateRejected {
            round,
            worker: worker.to_owned(),
            reason: refusal.reason.label().to_owned(),
            detail: refusal.detail.clone(),
        }));
    }

    /// Sends a member its assignment and restarts its stall timer.
    pub(super) fn assign(
        &mut self,
        worker: &str,
        task: TrainingTask,
        roster: &WorkerRoster,
        now: Millis,
        out: &mut Vec<Action>,
    ) {
        self.exclusions.assigned(worker);
        self.motions.begin(worker, now);
        out.push(Action::Assign {
            worker: worker.to_owned(),
            round: task.round,
            committed: roster.committed.get(worker).copied(),
            remaining_ms: task.due_at.saturating_sub(now),
        });
    }

    /// Sets the timer that ends the current attempt, at the deadline or earlier.
    pub(super) fn arm_attempt(&self, at: Millis, out: &mut Vec<Action>) {
        let token = MachineTimer::Deadline { round: self.round, attempt: self.attempt };
        out.push(Action::Arm { token, at });
    }

    /// Sets the deadline and its timer.
    pub(super) fn arm_deadline(&mut self, at: Millis, out: &mut Vec<Action>) {
        self.deadline_at = at;
        self.arm_attempt(at, out);
    }

    /// Schedules the next check for stalled members.
    pub(super) fn schedule_stall_check(&mut self, at: Millis, out: &mut Vec<Action>) {
        self.motions.motion_at = at;
        out.push(Action::Arm { token: MachineTimer::Motion { round: self.round }, at });
    }

    /// Returns whether a member is connected and training but makes no progress.
    pub(super) fn is_stalled(
        &self,
        worker: &str,
        roster: &WorkerRoster,
        now: Millis,
        rules: &MachineSettings,
    ) -> bool {
        self.cohort.get(worker) == Some(&MemberState::Training)
            && roster.is_connected(worker)
            && self.motions.is_stalled(worker, now, rules.stuck_ms)
    }

    /// Returns those of `workers` that are connected but make no progress.
    pub(super) fn stuck_among(
        &self,
        workers: &[String],
        roster: &WorkerRoster,
        now: Millis,
        rules: &MachineSettings,
    ) -> Vec<String> {
        workers.iter().filter(|worker| self.is_stalled(worker, roster, now, rules)).cloned().collect()
    }

    /// Decides whether a worker may upload an update in a synchronous run.
    pub(super) fn offer(
        &self,
        worker: &str,
        round: u64,
        phase: &RunPhase,
        rules: &MachineSettings,
    ) -> UploadDecision {
        let is_counted = matches!(self.cohort.get(worker), Some(MemberState::Counted(_)));
        if rules.secure && round == self.round && is_counted {
            return UploadDecision::Duplicate;
        }
        if round != self.round || *phase != RunPhase::Training {
            let state = phase.label();
            let detail = format!("update for round {round}, the run is {state} in round {}", self.round);
            return UploadDecision::reject(RejectReason::StaleRound, detail);
        }
        match self.cohort.get(worker) {
            Some(MemberState::Training | MemberState::Lost) => UploadDecision::Accept,
            Some(MemberState::Counted(_)) => UploadDecision::Duplicate,
            Some(MemberState::Rejected(reason)) => {
                UploadDecision::reject(*reason, "an update for this round was already rejected")
            }
            Some(MemberState::Declined) => {
                UploadDecision::reject(RejectReason::NotAssigned, "the worker declined this round")
            }
            None => {
                UploadDecision::reject(RejectReason::NotAssigned, "the worker is not in this round's cohort")
            }
        }
    }

    /// Records and publishes an accepted update.
    pub(super) fn count(
        &mut self,
        worker: &str,
        round: u64,
        stats: UpdateStats,
        roster: &mut WorkerRoster,
        out: &mut Vec<Action>,
    ) {
        roster.reset_strikes(worker);
        self.cohort.insert(worker.to_owned(), MemberState::Counted(stats));
        out.push(Action::Publish(RunEvent::UpdateApplied {
            round,
            worker: worker.to_owned(),
            examples: stats.examples,
            train_loss: stats.train_loss,
            seconds: stats.seconds,
        }));
    }

    /// Returns the minimum number of updates with which the round can close.
    pub(super) fn needed(&self, rules: &MachineSettings) -> usize {
        if rules.fixed_members {
            return self.cohort.len();
        }
        if !rules.secure {
            return rules.needed();
        }
        let more = if self.gaps > 0 { self.gaps + 1 } else { 0 };
        masked_updates_needed(self.cohort.len(), rules).max(more)
    }

    /// Returns whether the round has too few updates even if every member that is training sends one. An
    /// asynchronous run is short if no member is training.
    pub(super) fn is_short(&self, rules: &MachineSettings) -> bool {
        let needed = rules.asynchronous.map_or_else(|| self.needed(rules), |_| 1);
        let expected = self
            .cohort
            .values()
            .filter(|member| matches!(member, MemberState::Training | MemberState::Counted(_)));
        expected.take(needed).count() < needed
    }

    /// Returns whether waiting longer cannot bring another update.
    pub(super) fn is_waiting_futile(&self, roster: &WorkerRoster, rules: &MachineSettings) -> bool {
        if self.awaits_disk_space() {
            false
        } else if rules.secure || rules.fixed_members {
            self.unanswered().is_empty()
                && !self.awaits_owners(roster, rules)
                && !self.awaits_repair(roster, rules)
        } else {
            self.all_have_refused()
        }
    }

    /// Returns whether a masked round waits for the repair of members that have trained before and failed a prompt
    /// retry. Without other workers to sample, the next rounds would be void too, and would still cost privacy budget.
    fn awaits_repair(&self, roster: &WorkerRoster, rules: &MachineSettings) -> bool {
        let broken = self.repairable.iter().filter(|worker| {
            self.cohort.get(*worker) == Some(&MemberState::Declined) && roster.committed.contains_key(*worker)
        });
        self.shortfalls > 0
            && self.updates() > 0
            && self.updates() + broken.count() >= self.needed(rules)
            && roster.eligible(self.round, rules).iter().all(|worker| self.cohort.contains_key(*worker))
    }

    /// Excludes workers with mismatched masks from later masking groups, whose sums they would corrupt.
    pub(super) fn exclude_mismatched_masks(&mut self) {
        let accepted = self.cohort.iter().filter(|(_, member)| matches!(member, MemberState::Counted(_)));
        self.exclusions.accepted = accepted.map(|(worker, _)| worker.clone()).collect();
        let misfits = self.cohort.iter().filter(|(_, member)| **member == MISMATCHED_MASKS);
        self.left_out.extend(misfits.map(|(worker, _)| worker.clone()));
    }

    /// Enters `Committing` and asks the driver to commit the round.
    pub(super) fn commit(
        &self,
        phase: &mut RunPhase,
        pace: &RoundSchedule,
        roster: &WorkerRoster,
        out: &mut Vec<Action>,
    ) {
        *phase = RunPhase::Committing;
        let round = self.round;
        let population = roster.members.len();
        out.push(Action::Commit {
            round,
            counted: pace.accepted_updates(self),
            population,
            population_before: if round == 0 { population } else { roster.population_before },
            rejected: self.rejected,
            opened_at: self.opened_at,
        });
    }

    /// Clears the state of a committed round. `updates` is the number of accepted updates.
    pub(super) fn clear_after_commit(
        &mut self,
        updates: usize,
        roster: &mut WorkerRoster,
        rules: &MachineSettings,
    ) {
        // Workers that joined in a void round are not yet part of the server's means over all members.
        let is_void = rules.secure && updates == 0 && self.round > 0;
        if !is_void {
            roster.population_before = roster.members.len();
        }
        self.circle.clear();
        self.ahead.clear();
        self.repairable.clear();
        self.full_disks.clear();
        (self.is_spent, self.gaps) = (false, 0);
        self.objections = MaskingObjections::default();
        for worker in std::mem::take(&mut self.left_out) {
            if self.may_have_lost_masks() {
                self.exclusions.readmitted.insert(worker);
            } else {
                self.exclusions.exclude(worker, roster);
            }
        }
    }

    /// Returns whether a worker may have masked an update for this round before the data directory was restored. Its masks
    /// then differ although it is configured correctly. This includes the round after the last one that workers completed.
    pub(super) fn may_have_lost_masks(&self) -> bool {
        self.lost > 0 && self.round <= self.lost
    }

    /// Returns the run's failure reason if too many consecutive rounds were void, or all of its `rounds`
    /// were.
    pub(super) fn take_void_failure(&mut self, rounds: u64) -> Option<causes::PublicMessage> {
        let voids = self.voids;
        if u64::from(voids) < rounds.clamp(1, MAX_VOID_ROUNDS.into()) {
            return None;
        }
        let reason = self.void.take().unwrap_or_default();
        let count =
            if voids == 1 { "its one round is".to_owned() } else { format!("{voids} rounds in a row are") };
        // Resuming would finish such a run with its initial model.
        let (code, advice) = if u64::from(voids) >= rounds {
            (
                causes::Code::AllRoundsVoid,
                "; no round is left, so fix the cause and use `starling run submit` again",
            )
        } else {
            (causes::Code::RunFailed, "")
        };
        Some(causes::PublicMessage::new(code, format!("{count} void; the last one: {reason}{advice}")))
    }
}

/// Returns how many updates a masking group of `members` needs.
pub(crate) fn masked_updates_needed(members: usize, rules: &MachineSettings) -> usize {
    GroupSizes::for_members(members)
        .map_or(members, |sizes| sizes.updates_to_wait_for(members))
        .max(rules.min_updates)
}

fn is_awaited(member: &MemberState) -> bool {
    matches!(member, MemberState::Training | MemberState::Lost)
}

/// Returns whether a member declined or was rejected.
pub(super) fn is_refusal(member: &MemberState) -> bool {
    matches!(member, MemberState::Declined | MemberState::Rejected(_))
}
