//! Offers of a run to workers whose owners require approval or a signature, and the workers' answers.
//!
//! Such a worker joins the run only when it has accepted. The start of a run, and of an extension, waits for workers
//! that have not decided. Nothing here is stored: workers keep the decisions and repeat them in every session.

use crate::{
    machine::{Millis, RunPhase},
    store::RunRecord,
};
use causes::{Code, PublicMessage};
use proto::{
    approval::covers,
    event::RunEvent,
    v1::{ApprovalState, OfferAnswer, RunOffer, WorkerApproval},
};
use spec::RunSpec;
use std::collections::{BTreeMap, BTreeSet};

/// The timeout for a worker's first answer, which does not need its owner's decision.
const ANSWER_MS: Millis = 10_000;
/// The most workers that a run's summary names in each group.
const NAMED: usize = 10;
/// The most characters kept from a worker's reason.
const DETAIL_CHARS: usize = 512;

/// The answers of the workers that were offered a run.
#[derive(Debug)]
pub(crate) struct RunApprovals {
    /// Version of the offer. Answers to earlier versions are ignored.
    version: u64,
    /// The last answer of each worker.
    answers: BTreeMap<String, ApprovalAnswer>,
    /// Workers that have accepted in their current session.
    accepted: BTreeSet<String>,
    /// Workers whose owners have not decided. Derived from `answers`, to keep the frequent summaries cheap.
    pending: BTreeSet<String>,
    /// Workers that have refused. Also derived from `answers`.
    refused: BTreeSet<String>,
    /// Undecided workers, and the time until which the start waits for each.
    awaited: BTreeMap<String, Millis>,
    /// Whether no round has opened since the run was submitted or extended.
    is_starting: bool,
    /// The deadline for owners to decide, counted from the first pending answer.
    deadline: Option<Millis>,
    deadline_ms: Millis,
    rejoin_ms: Millis,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ApprovalAnswer {
    state: ApprovalState,
    refusal: Option<PublicMessage>,
    /// Whether the worker has disconnected since this answer.
    is_away: bool,
}

/// The effect of a worker's answer.
#[derive(Debug, PartialEq)]
pub(crate) struct ApprovalChange {
    /// Whether the worker joins the run. If false, it must leave the run.
    pub(crate) is_accepted: bool,
    /// The event to log, or `None` if the worker repeated its last answer.
    pub(crate) event: Option<RunEvent>,
}

impl RunApprovals {
    pub(crate) fn new(record: &RunRecord) -> Self {
        let cohort = &record.spec.cohort;
        Self {
            version: 0,
            answers: BTreeMap::new(),
            accepted: BTreeSet::new(),
            pending: BTreeSet::new(),
            refused: BTreeSet::new(),
            awaited: BTreeMap::new(),
            is_starting: record.members.is_empty() || record.has_ended(),
            deadline: None,
            deadline_ms: cohort.wait_s().saturating_mul(1_000),
            rejoin_ms: cohort.rejoin_s.saturating_mul(1_000),
        }
    }

    /// Starts a new version of the offer, because the run file or the signature may have changed.
    pub(crate) fn renew_offer(&mut self) {
        self.version += 1;
    }

    /// Records that a worker is offered the run, and returns the offer.
    pub(crate) fn offer(&mut self, worker: &str, record: &RunRecord, now: Millis) -> RunOffer {
        self.answers.entry(worker.to_owned()).or_default().is_away = false;
        if !self.has_accepted(worker) {
            let until = self.awaited.entry(worker.to_owned()).or_default();
            *until = (*until).max(now + ANSWER_MS);
        }
        let spec = super::late_sites::unnegotiated(record, worker)
            .unwrap_or_else(|| record.spec.for_workers())
            .to_json();
        RunOffer {
            run: record.id.clone(),
            spec,
            signature: record.signature.clone(),
            version: self.version,
            claims: None,
        }
    }

    /// Returns the connected workers that were offered the run.
    pub(crate) fn offered(&self) -> Vec<String> {
        self.answers.iter().filter(|(_, answer)| !answer.is_away).map(|(worker, _)| worker.clone()).collect()
    }

    /// Returns whether a connected worker has refused the run, or waits for its owner's decision.
    pub(super) fn has_not_accepted(&self, worker: &str) -> bool {
        let is_there = self.answers.get(worker).is_some_and(|answer| !answer.is_away);
        is_there && (self.pending.contains(worker) || self.refused.contains(worker))
    }

    pub(super) fn has_accepted(&self, worker: &str) -> bool {
        self.accepted.contains(worker)
    }

    /// Records a worker's answer. Returns `None` if it is outdated or changes nothing.
    pub(crate) fn answer(
        &mut self,
        worker: &str,
        answer: &OfferAnswer,
        now: Millis,
    ) -> Option<ApprovalChange> {
        let last =
            self.answers.get_mut(worker).filter(|last| !last.is_away && answer.version == self.version)?;
        let printable = |c: char| if c.is_control() { ' ' } else { c };
        let detail: String = answer.detail.chars().take(DETAIL_CHARS).map(printable).collect();
        let state = answer.state();
        let cause = answer
            .cause
            .as_ref()
            .and_then(proto::v1::Cause::parse)
            .unwrap_or_else(|| Code::PolicyRefused.into());
        let name = worker.to_owned();
        let event = match state {
            ApprovalState::Unspecified => return None,
            ApprovalState::Pending => RunEvent::ApprovalPending { worker: name },
            ApprovalState::Accepted => RunEvent::RunAccepted { worker: name },
            ApprovalState::Refused => {
                RunEvent::RunRefused { worker: name, detail: detail.clone(), cause: Some(cause.clone()) }
            }
        };
        let refusal = (state == ApprovalState::Refused).then_some(PublicMessage { text: detail, cause });
        let new = ApprovalAnswer { state, refusal, is_away: false };
        let event = (std::mem::replace(last, new) != *last).then_some(event);
        let had_accepted = self.has_accepted(worker);
        self.remove_from_groups(worker);
        let group = match state {
            ApprovalState::Accepted => &mut self.accepted,
            ApprovalState::Refused => &mut self.refused,
            ApprovalState::Pending | ApprovalState::Unspecified => {
                let deadline = *self.deadline.get_or_insert(now.saturating_add(self.deadline_ms));
                self.awaited.insert(worker.to_owned(), deadline);
                &mut self.pending
            }
        };
        group.insert(worker.to_owned());
        let is_accepted = state == ApprovalState::Accepted;
        (!(is_accepted && had_accepted)).then_some(ApprovalChange { is_accepted, event })
    }

    /// Records a new session. The worker must accept again, because its configuration may have changed.
    pub(crate) fn reconnected(&mut self, worker: &str) {
        self.accepted.remove(worker);
    }

    /// Records that a worker disconnected. The run still waits for an undecided worker until the rejoin
    /// timeout.
    pub(crate) fn left(&mut self, worker: &str, now: Millis) {
        self.accepted.remove(worker);
        if let Some(answer) = self.answers.get_mut(worker) {
            answer.is_away = true;
        }
        if let Some(until) = self.awaited.get_mut(worker) {
            *until = (*until).min(now.saturating_add(self.rejoin_ms));
        }
    }

    /// Forgets a worker that no longer needs offers.
    pub(super) fn forget(&mut self, worker: &str) {
        self.answers.remove(worker);
        self.remove_from_groups(worker);
    }

    fn remove_from_groups(&mut self, worker: &str) {
        for group in [&mut self.accepted, &mut self.pending, &mut self.refused] {
            group.remove(worker);
        }
        self.awaited.remove(worker);
    }

    /// Forgets all answers at the end of the run, and returns the workers that were offered it.
    pub(crate) fn reset(&mut self, record: &RunRecord) -> BTreeSet<String> {
        let fresh = Self { version: self.version + 1, ..Self::new(record) };
        std::mem::replace(self, fresh).answers.into_keys().collect()
    }

    /// Returns a time until which the start of the run must wait, or `None` if it waits for no worker.
    pub(super) fn awaited_until(&mut self, phase: &RunPhase, now: Millis) -> Option<Millis> {
        if matches!(phase, RunPhase::Training | RunPhase::Closing | RunPhase::Committing) {
            self.is_starting = false;
        }
        if !self.is_starting {
            return None;
        }
        self.awaited.values().copied().find(|until| *until > now)
    }

    /// Adds the pending and refused approvals to a run's status `reason`. If the start `is_held` for
    /// approvals, other reasons for waiting are left out.
    pub(crate) fn explain(&self, reason: String, is_held: bool) -> String {
        let mut parts = Vec::new();
        if !self.pending.is_empty() {
            parts.push(format!("waiting for approval by the owners of {}", names(&self.pending)));
        }
        if let Some(first) = self.refused.first() {
            let detail = self
                .answers
                .get(first)
                .and_then(|answer| answer.refusal.as_ref())
                .map_or("", |why| &why.text);
            let whose = if self.refused.len() > 1 { format!("{first}: ") } else { String::new() };
            parts.push(format!("refused by {} ({whose}{detail})", names(&self.refused)));
        }
        if is_held && self.pending.is_empty() {
            parts.insert(0, "waiting for workers to answer the offer of the run".to_owned());
        } else if !is_held && !reason.is_empty() {
            parts.push(reason);
        }
        parts.join("; ")
    }

    /// Returns the workers that have refused, each with its reason.
    pub(crate) fn refusals(&self) -> impl Iterator<Item = (&String, &PublicMessage)> {
        self.refused.iter().filter_map(|worker| Some((worker, self.answers.get(worker)?.refusal.as_ref()?)))
    }

    /// Returns the last answer of every worker.
    pub(crate) fn list(&self) -> Vec<WorkerApproval> {
        let entry = |(worker, answer): (&String, &ApprovalAnswer)| WorkerApproval {
            worker: worker.clone(),
            state: answer.state.into(),
            detail: answer.refusal.as_ref().map_or_default(|why| why.text.clone()),
            cause: answer.refusal.as_ref().map(|why| (&why.cause).into()),
        };
        self.answers.iter().map(entry).collect()
    }
}

/// Returns whether a signature of `signed` may be stored with a run. For an ended run it may cover more
/// rounds, so that workers accept an extension as soon as it starts.
pub(crate) fn can_sign(record: &RunRecord, signed: &RunSpec) -> bool {
    let rounds = if record.has_ended() { signed.rounds.max(record.spec.rounds) } else { record.spec.rounds };
    covers(signed, &RunSpec { rounds, ..record.spec.clone() })
}

fn names(workers: &BTreeSet<String>) -> String {
    let named = workers.iter().take(NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match workers.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ApprovalState::{Accepted, Pending, Refused};

    fn record() -> RunRecord {
        let text = "name='r'\nrounds=2\nmodel={kind='flat',parameters=2}\ndata={name='d'}\n\
                    cohort={deadline_s=100,rejoin_s=20}\n";
        RunRecord::accepted(1, RunSpec::from_toml(text).unwrap())
    }

    /// Offers the run to a worker and records its answer.
    fn ask(
        approvals: &mut RunApprovals,
        worker: &str,
        state: ApprovalState,
        now: Millis,
    ) -> Option<ApprovalChange> {
        let RunOffer { run, version, .. } = approvals.offer(worker, &record(), now);
        let detail = if state == Refused { "no\u{1b}[2J" } else { "" }.to_owned();
        approvals.answer(worker, &OfferAnswer { run, version, state: state.into(), detail, cause: None }, now)
    }

    #[test]
    fn the_start_waits_for_undecided_owners_until_one_deadline() {
        let mut approvals = RunApprovals::new(&record());
        approvals.offer("a", &record(), 0);
        assert_eq!(approvals.awaited_until(&RunPhase::Waiting, 0), Some(ANSWER_MS));
        ask(&mut approvals, "a", Pending, 5);
        ask(&mut approvals, "b", Pending, 50_000);
        ask(&mut approvals, "a", Refused, 60_000);
        assert_eq!(approvals.awaited_until(&RunPhase::Waiting, 60_000), Some(100_005));
        assert_eq!(approvals.awaited_until(&RunPhase::Waiting, 100_005), None);
        assert_eq!(
            approvals.explain("too few".to_owned(), false),
            "waiting for approval by the owners of b; refused by a (no [2J); too few"
        );
        approvals.left("b", 61_000);
        assert_eq!(approvals.awaited_until(&RunPhase::Waiting, 61_000), Some(81_000), "time for a restart");
        assert_eq!(approvals.awaited_until(&RunPhase::Training, 61_000), None);
        assert_eq!(approvals.awaited_until(&RunPhase::Waiting, 61_000), None, "later rounds do not wait");
    }

    #[test]
    fn a_worker_joins_once_in_each_session_and_only_by_a_current_answer() {
        let mut approvals = RunApprovals::new(&record());
        let accept = OfferAnswer { state: Accepted.into(), ..OfferAnswer::default() };
        assert_eq!(approvals.answer("a", &accept, 0), None, "the run was not offered");
        approvals.offer("a", &record(), 0);
        approvals.renew_offer();
        assert_eq!(approvals.answer("a", &accept, 0), None, "the offer is outdated");
        let event = Some(RunEvent::RunAccepted { worker: "a".to_owned() });
        assert_eq!(ask(&mut approvals, "a", Accepted, 0), Some(ApprovalChange { is_accepted: true, event }));
        assert_eq!(ask(&mut approvals, "a", Accepted, 0), None);
        approvals.reconnected("a");
        assert_eq!(
            ask(&mut approvals, "a", Accepted, 0),
            Some(ApprovalChange { is_accepted: true, event: None })
        );
        assert!(!ask(&mut approvals, "a", Refused, 0).unwrap().is_accepted);
    }
}
