//! Handles workers that object to a secure round's masking group, for example because a known name has a new
//! key. Only a site owner can resolve an objection, so the round waits and asks the objecting members again
//! periodically.

use super::{
    Action, MachineSettings, MachineTimer, MemberState, Millis,
    open_round::{OpenRound, is_refusal},
    roster::WorkerRoster,
    states::WorkerDecline,
};
use std::collections::BTreeMap;

/// The interval at which objecting members are asked again. Capped at half the round's deadline.
const OBJECTION_RETRY_MS: Millis = 10_000;

/// The members that objected when they were last asked, each with its reason.
#[derive(Debug, Clone, Default)]
pub(super) struct MaskingObjections {
    details: BTreeMap<String, String>,
    /// The time at which they are next asked.
    ask_at: Millis,
}

impl MaskingObjections {
    /// Forgets the objection of a worker that now declines for another reason.
    pub(super) fn forget(&mut self, worker: &str) {
        self.details.remove(worker);
    }
}

impl OpenRound {
    /// Returns the objecting members and their reasons, if the round is waiting for their site owners.
    pub(super) fn objections(
        &self,
        roster: &WorkerRoster,
        rules: &MachineSettings,
    ) -> impl Iterator<Item = (&str, &str)> + use<'_> {
        let details = self.awaits_owners(roster, rules).then_some(&self.objections.details);
        details.into_iter().flatten().map(|(worker, detail)| (worker.as_str(), detail.as_str()))
    }

    /// Records an objection from a member whose update is pending.
    pub(super) fn record_objection(
        &mut self,
        worker: &str,
        round: u64,
        decline: &WorkerDecline,
        now: Millis,
        rules: &MachineSettings,
        out: &mut Vec<Action>,
    ) {
        self.note_refusal(worker, &decline.detail);
        let before = self.objections.details.insert(worker.to_owned(), decline.detail.clone());
        if before.as_ref() != Some(&decline.detail) {
            out.push(decline.published(worker, round));
        }
        self.cohort.insert(worker.to_owned(), MemberState::Declined);
        if self.objections.ask_at <= now {
            self.arm_objections(now, rules, out);
        }
    }

    /// Returns the objecting members if it is time to ask them again, and schedules the next retry.
    pub(super) fn due_objectors(
        &mut self,
        now: Millis,
        rules: &MachineSettings,
        out: &mut Vec<Action>,
    ) -> Vec<String> {
        if now < self.objections.ask_at {
            return Vec::new();
        }
        let cohort = &self.cohort;
        // Drop the members that have since accepted the group.
        self.objections.details.retain(|worker, _| cohort.get(worker) == Some(&MemberState::Declined));
        let objectors: Vec<String> = self.objections.details.keys().cloned().collect();
        if !objectors.is_empty() {
            self.arm_objections(now, rules, out);
        }
        objectors
    }

    fn arm_objections(&mut self, now: Millis, rules: &MachineSettings, out: &mut Vec<Action>) {
        let at = now + OBJECTION_RETRY_MS.min(rules.deadline_ms / 2);
        self.objections.ask_at = at;
        out.push(Action::Arm { token: MachineTimer::Objections { round: self.round }, at });
    }

    /// Returns whether the round could complete once site owners resolve the objections. Otherwise it needs a
    /// new masking group.
    pub(super) fn awaits_owners(&self, roster: &WorkerRoster, rules: &MachineSettings) -> bool {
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

    /// Returns whether a round with objections has lost a member, so that the next round has a different
    /// masking group.
    pub(super) fn lost_member_with_objections(&self, roster: &WorkerRoster) -> bool {
        let is_gone = |worker: &String| !roster.expected().any(|expected| expected == worker);
        !self.objections.details.is_empty() && self.cohort.keys().any(is_gone)
    }
}
