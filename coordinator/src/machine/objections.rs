//! Objections to who is in a secure round, such as another key under a known name. Only the owners of workers can settle
//! them, so that the round waits, and the members that object are asked once more from time to time.

use super::{
    Action, Member, Millis, Rules, Token,
    open_round::{OpenRound, is_refusal},
    roster::Roster,
    states::Decline,
};
use std::collections::BTreeMap;

/// Time after which members that object are asked once more, unless half of the round's deadline is shorter.
const ASK: Millis = 10_000;

/// Members of the open round that object, or did when they were asked last.
#[derive(Debug, Clone, Default)]
pub(super) struct Objections {
    details: BTreeMap<String, String>,
    /// Time at which they are asked once more.
    ask_at: Millis,
}

impl Objections {
    /// Forgets the objection of a worker that refuses for another reason.
    pub(super) fn forget(&mut self, worker: &str) {
        self.details.remove(worker);
    }
}

impl OpenRound {
    /// Members for whose owners the round waits, and what they object to.
    pub(super) fn objections(
        &self,
        roster: &Roster,
        rules: &Rules,
    ) -> impl Iterator<Item = (&str, &str)> + use<'_> {
        let details = self.awaits_owners(roster, rules).then_some(&self.objections.details);
        details.into_iter().flatten().map(|(worker, detail)| (worker.as_str(), detail.as_str()))
    }

    /// Takes the objection of a member whose update is awaited.
    pub(super) fn object(
        &mut self,
        worker: &str,
        round: u64,
        decline: &Decline,
        now: Millis,
        rules: &Rules,
        out: &mut Vec<Action>,
    ) {
        self.note_refusal(worker, &decline.detail);
        let before = self.objections.details.insert(worker.to_owned(), decline.detail.clone());
        if before.as_ref() != Some(&decline.detail) {
            out.push(decline.published(worker, round));
        }
        self.cohort.insert(worker.to_owned(), Member::Declined);
        if self.objections.ask_at <= now {
            self.arm_objections(now, rules, out);
        }
    }

    /// Gives the members that object if it is time to ask them once more, and arms the timer of the next time.
    pub(super) fn due_objectors(&mut self, now: Millis, rules: &Rules, out: &mut Vec<Action>) -> Vec<String> {
        if now < self.objections.ask_at {
            return Vec::new();
        }
        let cohort = &self.cohort;
        // The others have accepted since.
        self.objections.details.retain(|worker, _| cohort.get(worker) == Some(&Member::Declined));
        let objectors: Vec<String> = self.objections.details.keys().cloned().collect();
        if !objectors.is_empty() {
            self.arm_objections(now, rules, out);
        }
        objectors
    }

    fn arm_objections(&mut self, now: Millis, rules: &Rules, out: &mut Vec<Action>) {
        let at = now + ASK.min(rules.deadline_ms / 2);
        self.objections.ask_at = at;
        out.push(Action::Arm { token: Token::Objections { round: self.round }, at });
    }

    /// Whether the round lacks nothing but owners that settle their objections. Otherwise it needs another circle.
    pub(super) fn awaits_owners(&self, roster: &Roster, rules: &Rules) -> bool {
        let objections = &self.objections.details;
        let others = self.cohort.len().saturating_sub(objections.len());
        if objections.is_empty() || others >= self.needed(rules) {
            return false;
        }
        let eligible = roster.eligible(self.round, rules);
        self.cohort.iter().all(|(worker, member)| {
            eligible.contains(&worker.as_str()) && (!is_refusal(member) || objections.contains_key(worker))
        })
    }

    /// Whether a round with objections has lost a member, so that the next one has another circle.
    pub(super) fn lost_objected(&self, roster: &Roster) -> bool {
        let is_gone = |worker: &String| !roster.expected().any(|expected| expected == worker);
        !self.objections.details.is_empty() && self.cohort.keys().any(is_gone)
    }
}
