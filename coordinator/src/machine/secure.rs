//! The end of a round whose updates are masked: a set of updates is named durably, helpers among the workers vote for it
//! and give the shares by which its masks are taken off (`masks::closing`), and only then it is committed.
//!
//! A round has one circle and one set. Its workers stay the same through pauses and restarts, nobody stands in for one
//! that is missing, and a round that cannot be finished is void: committed without a change, so that the next number
//! follows. A second try with another set would show one worker's update in the difference of two sums.

use super::{
    Action, Facts, Member, Millis, Rules, Token,
    open_round::{ATTEMPTS, MISFIT, OpenRound},
    pace::Pace,
    roster::Roster,
    states::{Decline, Phase},
};
use masks::{
    Signature, Sizes,
    closing::{Action as Step, Closing, Event as News, Void},
};
use proto::{event::RunEvent, v1::DeclineReason};

/// Scalars of a masked update: only the sum has others.
pub(crate) const MASKED: Facts = Facts { examples: 1, train_loss: None, seconds: 0.0 };

/// Answer of a worker that was asked to help.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Vote for the set.
    Vote(Signature),
    /// Shares of the keys.
    Shares(Vec<u8>),
    /// Reason not to help.
    Objection(String),
}

/// The parts of the machine that the end of a secure round needs.
pub(super) struct Unmasking<'a> {
    pub(super) rules: &'a Rules,
    pub(super) now: Millis,
    pub(super) pace: &'a Pace,
    pub(super) roster: &'a Roster,
    pub(super) phase: &'a mut Phase,
    pub(super) open: &'a mut OpenRound,
    /// Set of masked updates that is being summed up.
    pub(super) closing: &'a mut Option<Box<Closing>>,
}

impl Unmasking<'_> {
    /// Takes the set of the round's updates. `counted`: names of the workers whose updates are in it.
    pub(super) fn lend(&mut self, closing: Closing, counted: &[String]) {
        for (worker, member) in &mut self.open.cohort {
            if counted.contains(worker) {
                *member = Member::Counted(MASKED);
            } else if *member == Member::Training {
                *member = Member::Lost;
            }
        }
        *self.closing = Some(Box::new(closing));
    }

    /// Asks all helpers that are there, for a set that is durable.
    pub(super) fn begin_closing(&mut self, out: &mut Vec<Action>) {
        let Some(closing) = self.closing.as_deref() else { return };
        *self.phase = Phase::Closing;
        let helpers = (0..closing.circle().helping().len()).map(|helper| name_of(closing, helper));
        let there: Vec<String> = helpers.filter(|worker| self.roster.is_connected(worker)).collect();
        self.arm_closing(out);
        for worker in there {
            self.greet_helper(&worker, out);
        }
    }

    /// Asks a helper that has connected for what it has not given.
    pub(super) fn greet_helper(&mut self, worker: &str, out: &mut Vec<Action>) {
        if let Some(helper) = self.helper(worker) {
            self.tell_closing(News::Joined(helper), out);
        }
    }

    /// Takes a helper's answer.
    pub(super) fn answered(&mut self, worker: &str, round: u64, answer: Answer, out: &mut Vec<Action>) {
        let Some(helper) = self.helper(worker).filter(|_| round == self.open.round) else { return };
        let news = match answer {
            Answer::Vote(signature) => News::Voted { helper, signature },
            Answer::Shares(shares) => News::Revealed { helper, shares },
            Answer::Objection(detail) => {
                let objection = Decline { reason: DeclineReason::Secure, detail };
                out.push(objection.published(worker, round));
                self.open.note_refusal(worker, &objection.detail);
                News::Objected { helper }
            }
        };
        self.tell_closing(news, out);
    }

    /// Ends a wait for helpers.
    pub(super) fn closing_deadline(&mut self, round: u64, out: &mut Vec<Action>) {
        if round == self.open.round && *self.phase == Phase::Closing {
            self.tell_closing(News::Deadline, out);
        }
    }

    /// Commits the round whose masks are off, unless its sum is none.
    pub(super) fn unmasked(&mut self, round: u64, fault: Option<String>, out: &mut Vec<Action>) {
        if round != self.open.round || *self.phase != Phase::Closing {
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

    /// Commits the round without a change. `without`: a worker that is left out of the next circle, until it connects
    /// anew.
    pub(super) fn void(&mut self, reason: String, without: Option<String>, out: &mut Vec<Action>) {
        *self.closing = None;
        self.open.voids += 1;
        for member in self.open.cohort.values_mut().filter(|member| matches!(member, Member::Counted(_))) {
            *member = Member::Lost;
        }
        out.push(Action::Publish(RunEvent::RoundVoid { round: self.open.round, reason: reason.clone() }));
        self.open.void = Some(reason);
        self.open.leave_out_misfits();
        self.open.left_out.extend(without);
        self.open.commit(self.phase, self.pace, self.roster, out);
    }

    /// Ends a deadline with too few updates in vain, after as many as others get.
    pub(super) fn gives_up(&mut self, out: &mut Vec<Action>) -> bool {
        if self.rules.secure && self.open.awaits_owners(self.roster, self.rules) {
            self.open.shortfalls = 0;
        }
        if !self.rules.secure || self.open.shortfalls < ATTEMPTS {
            return false;
        }
        let updates = self.open.updates();
        let needed = self.open.needed(self.rules);
        let last = self.open.last_refusal();
        let reason = format!("{updates} of at least {needed} updates after {ATTEMPTS} tries{last}");
        let voids = self.open.voids;
        let is_counted = !self.open.lost_objected(self.roster);
        self.void(reason, None, out);
        if !is_counted {
            // The next one has another circle, and waits for owners as this one did.
            self.open.voids = voids;
        }
        true
    }

    /// Takes a member's word that it has taken part in the run up to that round, which this coordinator has not committed:
    /// its data directory is an older copy. Tells whether more workers say so than may lie; only then is it believed.
    pub(super) fn note_ahead(&mut self, worker: &str, last: u64) -> bool {
        let is_open = self.rules.secure && matches!(*self.phase, Phase::Training | Phase::Closing);
        // An update that is in the sum is why the worker has taken part in this round.
        let is_ahead = match self.open.cohort.get(worker) {
            None => false,
            Some(Member::Counted(_)) => last > self.open.round,
            Some(_) => last >= self.open.round,
        };
        if !is_open || !is_ahead {
            return false;
        }
        self.open.ahead.insert(worker.to_owned(), last);
        let liars = Sizes::of(self.open.cohort.len()).map_or(0, |sizes| sizes.colluding);
        let mut claims: Vec<u64> = self.open.ahead.values().copied().collect();
        claims.sort_unstable();
        let Some(last) = claims.iter().rev().nth(liars) else { return false };
        self.open.lost = last.saturating_add(1);
        true
    }

    /// Commits, without a change, a round that workers have behind them: they take part in none twice.
    ///
    /// # Errors
    /// If they have all rounds of the run behind them.
    pub(super) fn pass_over(&mut self, out: &mut Vec<Action>) -> Result<(), String> {
        if self.open.lost >= self.rules.rounds {
            let reason = format!(
                "workers have taken part in all of its {} rounds, and this data directory is an older copy, which has {}; \
                 put the newer one back, or submit the run file as a new run with another `seed`",
                self.rules.rounds, self.open.round
            );
            return Err(reason);
        }
        // Who sent the update of the lost round masked differently, and through no fault of its owner.
        for member in self.open.cohort.values_mut().filter(|member| **member == MISFIT) {
            *member = Member::Lost;
        }
        let voids = self.open.voids;
        let reason = "workers have taken part in it, and this data directory is an older copy that lacks it";
        self.void(reason.to_owned(), None, out);
        // Nothing is wrong with the next one.
        self.open.voids = voids;
        Ok(())
    }

    fn helper(&self, worker: &str) -> Option<usize> {
        let circle = self.closing.as_ref().filter(|_| *self.phase == Phase::Closing)?.circle();
        circle.helping().binary_search(&circle.index(worker)?).ok()
    }

    fn arm_closing(&self, out: &mut Vec<Action>) {
        let token = Token::Closing { round: self.open.round };
        out.push(Action::Arm { token, at: self.now + self.rules.deadline_ms });
    }

    fn tell_closing(&mut self, news: News, out: &mut Vec<Action>) {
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
                let detail = "its vote or its shares do not fit".to_owned();
                let blame = Decline { reason: DeclineReason::Secure, detail };
                out.push(blame.published(&name_of(closing, helper), round));
            }
            Step::Unmask(masks) => out.push(Action::Unmask { round, masks }),
            Step::Void(Void::Helpers { there, needed }) => {
                let last = self.open.last_refusal();
                let reason =
                    format!("{there} workers helped to take the masks off, {needed} are needed{last}");
                self.void(reason, None, out);
            }
            Step::Void(Void::Shares { member }) => {
                let worker = closing.circle().name(member).to_owned();
                let reason =
                    format!("what `{worker}` sealed does not fit its masks; the next round is without it");
                self.void(reason, Some(worker), out);
            }
        }
    }
}

/// Workers that may still help to take the masks off, and how many of them it takes.
pub(super) fn awaited_helpers(closing: &Closing) -> (Vec<String>, usize) {
    let (missing, needed) = closing.missing();
    (missing.into_iter().map(|helper| name_of(closing, helper)).collect(), needed)
}

fn name_of(closing: &Closing, helper: usize) -> String {
    let circle = closing.circle();
    circle.name(circle.helping()[helper]).to_owned()
}
