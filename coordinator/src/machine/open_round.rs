//! The open round: its cohort and what each member has answered, its deadline, its stragglers and its secret.
//!
//! A run without rounds that anybody waits for has one, too: its number is that of the newest version, and its
//! cohort are those that train, each on a version of its own.

use super::{
    Action, Counted, Decision, Facts, Member, Millis, Opening, Phase, Refusal, Rules, Token,
    objections::Objections, pace::Pace, private::Secrets, roster::Roster, stragglers::Motions,
};
use masks::Sizes;
use proto::{event::RunEvent, v1::RejectReason};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of times that a round is asked in which every member refuses, before the run fails.
pub(super) const ATTEMPTS: u32 = 3;
/// Void rounds in a row after which a run fails: more would be void for the same reason.
const VOIDS: u32 = 3;
/// A worker that masks differently from the others.
pub(super) const MISFIT: Member = Member::Rejected(RejectReason::Masks);

/// Order to a worker: an update of that round, until that time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Task {
    /// The round, or the version to train on.
    pub(super) round: u64,
    /// Time at which it is given up.
    pub(super) due_at: Millis,
}

/// State of the open round, or of the next one if none is open.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct OpenRound {
    /// Number of the round, which is also the number of committed rounds.
    pub(super) round: u64,
    pub(super) cohort: BTreeMap<String, Member>,
    /// Members of a secure round, until it is committed: they stay the same through a pause.
    #[serde(skip)]
    pub(super) circle: Vec<String>,
    /// Void rounds in a row before this one, and why the last one was.
    #[serde(skip)]
    pub(super) voids: u32,
    #[serde(skip)]
    pub(super) void: Option<String>,
    /// Workers that are left out of the next circles, until they connect anew.
    #[serde(skip)]
    pub(super) left_out: BTreeSet<String>,
    /// Members of a secure round whose owners have to settle something.
    #[serde(skip)]
    pub(super) objections: Objections,
    /// Updates of a secure round with which a member had too few neighbours.
    #[serde(skip)]
    pub(super) gaps: usize,
    /// Whether the run ended while this secure round was being summed up.
    #[serde(skip)]
    pub(super) is_spent: bool,
    /// Members that have taken part in later rounds than this one, and in which last.
    #[serde(skip)]
    pub(super) ahead: BTreeMap<String, u64>,
    /// Number of secure rounds that workers have behind them, though this coordinator has not.
    #[serde(skip)]
    pub(super) lost: u64,
    /// Members that were drawn more than once, and how often.
    repeated: BTreeMap<String, usize>,
    /// Number of times that missing updates were asked of somebody else or once more.
    pub(super) attempt: u32,
    /// Deadlines that passed with too few updates.
    pub(super) shortfalls: u32,
    /// Updates rejected in this round.
    pub(super) rejected: usize,
    /// The last worker that declined or was rejected, with the reason.
    #[serde(skip)]
    refusal: Option<String>,
    pub(super) opened_at: Millis,
    pub(super) deadline_at: Millis,
    #[serde(flatten)]
    pub(super) motions: Motions,
    #[serde(flatten)]
    pub(super) secrets: Secrets,
}

impl OpenRound {
    /// Restores the round that was open when the run's facts were stored.
    pub(super) fn restore(round: u64, opening: Option<Opening>) -> Self {
        let mut open = Self { round, ..Self::default() };
        if let Some(opening) = opening {
            open.secrets.secret = opening.secret;
            open.set_cohort(opening.cohort);
        }
        open
    }

    /// Remembers why a worker sent nothing that counts.
    pub(super) fn note_refusal(&mut self, worker: &str, detail: &str) {
        self.refusal = Some(format!("; the last one was `{worker}`: {detail}"));
    }

    /// The last such reason, as the end of a sentence.
    pub(super) fn last_refusal(&self) -> &str {
        self.refusal.as_deref().unwrap_or_default()
    }

    /// The durable fact that the round is open, or that its coins are thrown.
    pub(super) fn opening(&self) -> Option<Opening> {
        let secret = self.secrets.secret.clone();
        if self.cohort.is_empty() && !self.circle.is_empty() {
            return Some(Opening { round: self.round, cohort: self.circle.clone(), secret });
        }
        if self.cohort.is_empty() && secret.is_none() {
            return None;
        }
        let times = |worker: &String| std::iter::repeat_n(worker.clone(), self.draws(worker));
        Some(Opening { round: self.round, cohort: self.cohort.keys().flat_map(times).collect(), secret })
    }

    /// Sets the cohort, from names that may be repeated.
    pub(super) fn set_cohort(&mut self, drawn: Vec<String>) {
        self.cohort.clear();
        self.enlist(&drawn);
        let mut times = BTreeMap::new();
        for worker in drawn {
            *times.entry(worker).or_insert(0) += 1;
        }
        times.retain(|_, times| *times > 1);
        self.repeated = times;
    }

    /// Adds workers to the cohort, from which updates are awaited.
    pub(super) fn enlist(&mut self, workers: &[String]) {
        self.cohort.extend(workers.iter().map(|worker| (worker.clone(), Member::Training)));
    }

    /// Number of times that a member was drawn.
    pub(super) fn draws(&self, worker: &str) -> usize {
        self.repeated.get(worker).copied().unwrap_or(1)
    }

    /// Names of the members, in order.
    pub(super) fn names(&self) -> Vec<String> {
        self.cohort.keys().cloned().collect()
    }

    /// Tells whether an update of a member still counts.
    pub(super) fn is_awaited(&self, worker: &str) -> bool {
        self.cohort.get(worker).is_some_and(is_awaited)
    }

    /// Members that have not answered.
    pub(super) fn unanswered(&self) -> Vec<String> {
        let late = self.cohort.iter().filter(|(_, member)| is_awaited(member));
        late.map(|(worker, _)| worker.clone()).collect()
    }

    /// Forgets the members that have answered.
    pub(super) fn retain_unanswered(&mut self) {
        self.cohort.retain(|_, member| is_awaited(member));
    }

    /// Number of members that train and are waited for.
    pub(super) fn training(&self) -> usize {
        self.cohort.values().filter(|member| **member == Member::Training).count()
    }

    /// Counted updates, in name order.
    pub(super) fn counted(&self) -> Vec<Counted> {
        let counted = |(worker, member): (&String, &Member)| match member {
            Member::Counted(facts) => Some(Counted { worker: worker.clone(), facts: *facts }),
            _ => None,
        };
        self.cohort.iter().filter_map(counted).collect()
    }

    /// Number of counted updates.
    pub(super) fn updates(&self) -> usize {
        self.cohort.values().filter(|member| matches!(member, Member::Counted(_))).count()
    }

    /// Tells whether nobody is left that could answer.
    pub(super) fn all_have_refused(&self) -> bool {
        self.cohort.values().all(is_refusal)
    }

    /// Tells whether a member has refused, or had its update refused.
    pub(super) fn any_has_refused(&self) -> bool {
        self.cohort.values().any(is_refusal)
    }

    /// Forgets the members that have refused, so that they may be asked once more.
    pub(super) fn forget_refusals(&mut self) {
        self.cohort.retain(|_, member| !is_refusal(member));
    }

    /// Publishes that an update does not count.
    pub(super) fn note_rejection(
        &mut self,
        worker: &str,
        round: u64,
        refusal: &Refusal,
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

    /// Asks a member for an update: it has all its time before it.
    pub(super) fn assign(
        &mut self,
        worker: &str,
        task: Task,
        roster: &Roster,
        now: Millis,
        out: &mut Vec<Action>,
    ) {
        self.motions.begin(worker, now);
        out.push(Action::Assign {
            worker: worker.to_owned(),
            round: task.round,
            committed: roster.committed.get(worker).copied(),
            remaining_ms: task.due_at.saturating_sub(now),
        });
    }

    /// Arms the timer of the present attempt, for its deadline or for an earlier time.
    pub(super) fn arm_attempt(&self, at: Millis, out: &mut Vec<Action>) {
        let token = Token::Deadline { round: self.round, attempt: self.attempt };
        out.push(Action::Arm { token, at });
    }

    /// Sets the deadline, and arms its timer.
    pub(super) fn arm_deadline(&mut self, at: Millis, out: &mut Vec<Action>) {
        self.deadline_at = at;
        self.arm_attempt(at, out);
    }

    /// Arms the timer of the next look for members that stand still.
    pub(super) fn arm_motion(&mut self, at: Millis, out: &mut Vec<Action>) {
        self.motions.motion_at = at;
        out.push(Action::Arm { token: Token::Motion { round: self.round }, at });
    }

    /// Tells whether a member is connected and waited for, and stands still.
    pub(super) fn stands_still(&self, worker: &str, roster: &Roster, now: Millis, rules: &Rules) -> bool {
        self.cohort.get(worker) == Some(&Member::Training)
            && roster.is_connected(worker)
            && self.motions.stands_still(worker, now, rules.stuck_ms)
    }

    /// Members of `workers` that are connected and stand still.
    pub(super) fn stuck_among(
        &self,
        workers: &[String],
        roster: &Roster,
        now: Millis,
        rules: &Rules,
    ) -> Vec<String> {
        workers.iter().filter(|worker| self.stands_still(worker, roster, now, rules)).cloned().collect()
    }

    /// Answers a worker that offers an update in a run with rounds.
    pub(super) fn offer(&self, worker: &str, round: u64, phase: &Phase, rules: &Rules) -> Decision {
        let is_counted = matches!(self.cohort.get(worker), Some(Member::Counted(_)));
        if rules.secure && round == self.round && is_counted {
            return Decision::Duplicate;
        }
        if round != self.round || *phase != Phase::Training {
            let state = phase.label();
            let detail = format!("update for round {round}, the run is {state} in round {}", self.round);
            return Decision::reject(RejectReason::StaleRound, detail);
        }
        match self.cohort.get(worker) {
            Some(Member::Training | Member::Lost) => Decision::Accept,
            Some(Member::Counted(_)) => Decision::Duplicate,
            Some(Member::Rejected(reason)) => {
                Decision::reject(*reason, "an update for this round was already rejected")
            }
            Some(Member::Declined) => {
                Decision::reject(RejectReason::NotAssigned, "the worker declined this round")
            }
            None => Decision::reject(RejectReason::NotAssigned, "the worker is not in this round's cohort"),
        }
    }

    /// Counts an update that was accepted.
    pub(super) fn count(
        &mut self,
        worker: &str,
        round: u64,
        facts: Facts,
        roster: &mut Roster,
        out: &mut Vec<Action>,
    ) {
        roster.forgive(worker);
        self.cohort.insert(worker.to_owned(), Member::Counted(facts));
        out.push(Action::Publish(RunEvent::UpdateApplied {
            round,
            worker: worker.to_owned(),
            examples: facts.examples,
            train_loss: facts.train_loss,
            seconds: facts.seconds,
        }));
    }

    /// Fewest updates with which the round is closed.
    pub(super) fn needed(&self, rules: &Rules) -> usize {
        if !rules.secure {
            return rules.needed();
        }
        let members = self.cohort.len();
        let enough = Sizes::of(members).map_or(members, |sizes| sizes.enough(members));
        let more = if self.gaps > 0 { self.gaps + 1 } else { 0 };
        enough.max(rules.min_updates).max(more)
    }

    /// Whether waiting longer would bring no further update.
    pub(super) fn is_in_vain(&self, roster: &Roster, rules: &Rules) -> bool {
        if rules.secure {
            self.unanswered().is_empty() && !self.awaits_owners(roster, rules)
        } else {
            self.all_have_refused()
        }
    }

    /// Leaves workers whose masks did not fit out of the next circles, whose sums they would spoil.
    pub(super) fn leave_out_misfits(&mut self) {
        let misfits = self.cohort.iter().filter(|(_, member)| **member == MISFIT);
        self.left_out.extend(misfits.map(|(worker, _)| worker.clone()));
    }

    /// Asks for the commit of the round.
    pub(super) fn commit(&self, phase: &mut Phase, pace: &Pace, roster: &Roster, out: &mut Vec<Action>) {
        *phase = Phase::Committing;
        let round = self.round;
        let population = roster.members.len();
        out.push(Action::Commit {
            round,
            counted: pace.counted(self),
            population,
            population_before: if round == 0 { population } else { roster.population_before },
            rejected: self.rejected,
            opened_at: self.opened_at,
        });
    }

    /// Forgets what belongs to a round that the disk has. `updates`: number of those that were counted.
    pub(super) fn leave(&mut self, updates: usize, roster: &mut Roster, rules: &Rules) {
        // Newcomers of a void round are still to come into the server's means over all members.
        let is_void = rules.secure && updates == 0 && self.round > 0;
        if !is_void {
            roster.population_before = roster.members.len();
        }
        self.circle.clear();
        self.ahead.clear();
        (self.is_spent, self.gaps) = (false, 0);
        self.objections = Objections::default();
        for worker in std::mem::take(&mut self.left_out) {
            roster.give_up(&worker);
        }
    }

    /// Takes the reason for which the run fails, if several of its `rounds` are void one after the other, or all.
    pub(super) fn take_void_failure(&mut self, rounds: u64) -> Option<String> {
        let voids = self.voids;
        if u64::from(voids) < rounds.clamp(1, VOIDS.into()) {
            return None;
        }
        let reason = self.void.take().unwrap_or_default();
        let count =
            if voids == 1 { "its one round is".to_owned() } else { format!("{voids} rounds in a row are") };
        Some(format!("{count} void; the last one: {reason}"))
    }
}

fn is_awaited(member: &Member) -> bool {
    matches!(member, Member::Training | Member::Lost)
}

/// Tells whether a member has refused, or had its update refused.
pub(super) fn is_refusal(member: &Member) -> bool {
    matches!(member, Member::Declined | Member::Rejected(_))
}
