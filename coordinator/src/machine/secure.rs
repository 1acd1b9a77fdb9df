//! Unmasks a secure round. The set of masked updates is persisted first. Helper workers then vote for the set
//! and reveal the shares that remove its masks (`masks::closing`). Only then is the round committed.
//!
//! A round has exactly one masking group and one set, because the difference between the sums of two sets
//! could reveal a single update. The group survives pauses and restarts, and there are no substitutes. A
//! round that cannot finish is *void*: it is committed without changing the model, and the run continues with
//! the next round number.

use super::{
    Action, MachineSettings, MachineTimer, MemberState, Millis, UpdateStats,
    open_round::{MAX_ATTEMPTS, OpenRound},
    roster::WorkerRoster,
    schedule::RoundSchedule,
    states::{RunPhase, WorkerDecline},
};
use masks::{
    GroupSizes, Signature,
    closing::{UnmaskingAction as Step, UnmaskingEvent as News, UnmaskingPhase, VoidReason},
};
use proto::{event::RunEvent, v1::DeclineReason};

/// Placeholder metadata for a masked update. The real values are known only for the sum.
pub(crate) const MASKED_METADATA: UpdateStats = UpdateStats { examples: 1, train_loss: None, seconds: 0.0 };

/// Why a round is void after the data directory was restored from a backup.
const LOST_ROUND: &str =
    "workers have taken part in it, and this data directory is an older copy that lacks it";
/// Why masks differ in such a round.
pub(super) const LOST_MASKS: &str = "masks differ, most likely because an update was masked before the coordinator \
    was restored from a backup; no worker is excluded";

/// A helper's answer to an unmasking request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HelperAnswer {
    /// The helper's vote for the set.
    Vote(Signature),
    /// The helper's key shares.
    Shares(Vec<u8>),
    /// The helper's reason for declining.
    Objection(String),
}

/// A view of the parts of the state machine that are needed to unmask a secure round.
pub(super) struct Unmasking<'a> {
    pub(super) rules: &'a MachineSettings,
    pub(super) now: Millis,
    pub(super) pace: &'a RoundSchedule,
    pub(super) roster: &'a WorkerRoster,
    pub(super) phase: &'a mut RunPhase,
    pub(super) open: &'a mut OpenRound,
    /// The set of masked updates that is being unmasked.
    pub(super) closing: &'a mut Option<Box<UnmaskingPhase>>,
}

impl Unmasking<'_> {
    /// Adopts the round's sealed set. `counted` names the workers whose updates are in it.
    pub(super) fn adopt_sealed_set(&mut self, closing: UnmaskingPhase, counted: &[String]) {
        for (worker, member) in &mut self.open.cohort {
            if counted.contains(worker) {
                *member = MemberState::Counted(MASKED_METADATA);
            } else if *member == MemberState::Training {
                *member = MemberState::Lost;
            }
        }
        *self.closing = Some(Box::new(closing));
    }

    /// Starts unmasking a persisted set by sending requests to all connected helpers.
    pub(super) fn begin_closing(&mut self, out: &mut Vec<Action>) {
        let Some(closing) = self.closing.as_deref() else { return };
        *self.phase = RunPhase::Closing;
        let helpers = (0..closing.circle().helper_indices().len()).map(|helper| name_of(closing, helper));
        let there: Vec<String> = helpers.filter(|worker| self.roster.is_connected(worker)).collect();
        self.arm_closing(out);
        for worker in there {
            self.request_from_helper(&worker, out);
        }
    }

    /// Asks a connected helper for the vote or shares that it has not sent yet.
    pub(super) fn request_from_helper(&mut self, worker: &str, out: &mut Vec<Action>) {
        if let Some(helper) = self.helper(worker) {
            self.feed_closing(News::Joined(helper), out);
        }
    }

    /// Handles a helper's answer.
    pub(super) fn answered(&mut self, worker: &str, round: u64, answer: HelperAnswer, out: &mut Vec<Action>) {
        let Some(helper) = self.helper(worker).filter(|_| round == self.open.round) else { return };
        let news = match answer {
            HelperAnswer::Vote(signature) => News::Voted { helper, signature },
            HelperAnswer::Shares(shares) => News::Revealed { helper, shares },
            HelperAnswer::Objection(detail) => {
                let objection = WorkerDecline {
                    reason: DeclineReason::Secure,
                    detail,
                    cause: causes::Code::MaskingRefused.into(),
                };
                out.push(objection.published(worker, round));
                self.open.note_refusal(worker, &objection.detail);
                News::Objected { helper }
            }
        };
        self.feed_closing(news, out);
    }

    /// Handles the timeout for helpers.
    pub(super) fn closing_deadline(&mut self, round: u64, out: &mut Vec<Action>) {
        if round == self.open.round && *self.phase == RunPhase::Closing {
            self.feed_closing(News::Deadline, out);
        }
    }

    /// Commits the unmasked round, or voids it if the sum is invalid.
    pub(super) fn unmasked(&mut self, round: u64, fault: Option<String>, out: &mut Vec<Action>) {
        if round != self.open.round || *self.phase != RunPhase::Closing {
            return;
        }
        match fault {
            None => {
                self.open.voids = 0;
                self.open.commit(self.phase, self.pace, self.roster, out);
            }
            Some(fault) => self.void(fault, None, out),
        }
    }

    /// Commits the round without changing the model. `without` is a worker to exclude from masking groups.
    pub(super) fn void(&mut self, reason: String, without: Option<String>, out: &mut Vec<Action>) {
        *self.closing = None;
        self.open.voids += 1;
        self.open.exclude_mismatched_masks();
        self.open.left_out.extend(without);
        let has_lost_masks = self.open.may_have_lost_masks() && !self.open.left_out.is_empty();
        let reason = if has_lost_masks { LOST_ROUND.to_owned() } else { reason };
        for member in self.open.cohort.values_mut().filter(|member| matches!(member, MemberState::Counted(_)))
        {
            *member = MemberState::Lost;
        }
        out.push(Action::Publish(RunEvent::RoundVoid { round: self.open.round, reason: reason.clone() }));
        self.open.void = Some(reason);
        self.open.commit(self.phase, self.pace, self.roster, out);
    }

    /// Returns why a secure round cannot finish, if it has used up its attempts without enough updates.
    pub(super) fn out_of_attempts(&mut self) -> Option<String> {
        // With fixed members, the next round would lack the same worker, and a private analysis cannot repeat one.
        let is_absent = |(worker, member): (&String, &MemberState)| {
            !matches!(member, MemberState::Counted(_)) && !self.roster.is_connected(worker)
        };
        let awaits_member = self.rules.fixed_members && self.open.cohort.iter().any(is_absent);
        if self.rules.secure && (awaits_member || self.open.awaits_owners(self.roster, self.rules)) {
            self.open.shortfalls = 0;
        }
        if !self.rules.secure || self.open.shortfalls < MAX_ATTEMPTS {
            return None;
        }
        let updates = self.open.updates();
        let needed = self.open.needed(self.rules);
        let last = self.open.last_refusal();
        Some(format!("{updates} of at least {needed} updates after {MAX_ATTEMPTS} tries{last}"))
    }

    /// Voids a secure round that is out of attempts.
    pub(super) fn void_incomplete(&mut self, reason: String, out: &mut Vec<Action>) {
        let voids = self.open.voids;
        let is_counted = !self.open.lost_member_with_objections(self.roster);
        self.void(reason, None, out);
        if !is_counted {
            // The next round has a different group and waits for site owners again, so this one does not
            // count as a failure.
            self.open.voids = voids;
        }
    }

    /// Records a member's claim that it has taken part up to round `last`, which this coordinator has not
    /// committed. That means the data directory is an older copy. Returns true once more workers claim this
    /// than may be Byzantine.
    pub(super) fn note_ahead(&mut self, worker: &str, last: u64) -> bool {
        let is_open = self.rules.secure && matches!(*self.phase, RunPhase::Training | RunPhase::Closing);
        // A worker whose update is in the sum has legitimately taken part in this round.
        let is_ahead = match self.open.cohort.get(worker) {
            None => false,
            Some(MemberState::Counted(_)) => last > self.open.round,
            Some(_) => last >= self.open.round,
        };
        if !is_open || !is_ahead {
            return false;
        }
        self.open.ahead.insert(worker.to_owned(), last);
        let max_colluders =
            GroupSizes::for_members(self.open.cohort.len()).map_or(0, |sizes| sizes.colluding);
        let mut claims: Vec<u64> = self.open.ahead.values().copied().collect();
        claims.sort_unstable();
        let Some(last) = claims.iter().rev().nth(max_colluders) else { return false };
        self.open.lost = last.saturating_add(1);
        true
    }

    /// Voids a round that workers have already completed, because they never take part in a round twice.
    ///
    /// # Errors
    /// Fails if workers have completed all rounds of the run.
    pub(super) fn skip_completed_round(&mut self, out: &mut Vec<Action>) -> Result<(), String> {
        if self.open.lost >= self.rules.rounds {
            let reason = format!(
                "workers have taken part in all of its {} rounds, and this data directory is an older copy, which has {}; \
                 put the newer one back, or submit the run file as a new run with another `seed`",
                self.rules.rounds, self.open.round
            );
            return Err(reason);
        }
        let voids = self.open.voids;
        self.void(LOST_ROUND.to_owned(), None, out);
        // A skipped round says nothing about the next one, so it does not count as a failure.
        self.open.voids = voids;
        Ok(())
    }

    fn helper(&self, worker: &str) -> Option<usize> {
        let group = self.closing.as_ref().filter(|_| *self.phase == RunPhase::Closing)?.circle();
        group.helper_indices().binary_search(&group.index(worker)?).ok()
    }

    fn arm_closing(&self, out: &mut Vec<Action>) {
        let token = MachineTimer::Closing { round: self.open.round };
        out.push(Action::Arm { token, at: self.now + self.rules.deadline_ms });
    }

    fn feed_closing(&mut self, news: News, out: &mut Vec<Action>) {
        let Some(mut closing) = self.closing.take() else { return };
        let steps = closing.handle(news);
        *self.closing = Some(closing);
        for step in steps {
            self.take_step(step, out);
        }
    }

    fn take_step(&mut self, step: Step, out: &mut Vec<Action>) {
        let (Some(closing), round) = (self.closing.as_deref(), self.open.round) else { return };
        match step {
            Step::AskVote(helper) => out.push(Action::AskVote { worker: name_of(closing, helper) }),
            Step::AskShares { helper, votes } => {
                out.push(Action::AskShares { worker: name_of(closing, helper), helper, votes });
            }
            Step::Wait { missing, needed } => {
                let workers = missing.into_iter().map(|helper| name_of(closing, helper)).collect();
                out.push(Action::Publish(RunEvent::MasksAwaited { round, workers, needed }));
                self.arm_closing(out);
            }
            Step::Blame(helper) => {
                let detail = "its vote or its shares are invalid".to_owned();
                let blame = WorkerDecline {
                    reason: DeclineReason::Secure,
                    detail,
                    cause: causes::Code::MaskingRefused.into(),
                };
                out.push(blame.published(&name_of(closing, helper), round));
            }
            Step::Unmask(masks) => out.push(Action::Unmask { round, masks }),
            Step::Void(VoidReason::Helpers { there, needed }) => {
                let last = self.open.last_refusal();
                let reason =
                    format!("too few workers helped to unmask the sum: {there} of the {needed} needed{last}");
                self.void(reason, None, out);
            }
            Step::Void(VoidReason::Shares { member }) => {
                let worker = closing.circle().name(member).to_owned();
                let reason = format!(
                    "the shares of `{worker}` do not match its masks; it is excluded from the next round"
                );
                self.void(reason, Some(worker), out);
            }
        }
    }
}

/// Returns the workers that can still help to unmask the sum, and how many of them are needed.
pub(super) fn awaited_helpers(closing: &UnmaskingPhase) -> (Vec<String>, usize) {
    let (missing, needed) = closing.missing();
    (missing.into_iter().map(|helper| name_of(closing, helper)).collect(), needed)
}

fn name_of(closing: &UnmaskingPhase, helper: usize) -> String {
    let group = closing.circle();
    group.name(group.helper_indices()[helper]).to_owned()
}
