//! Schema negotiation for a run whose run file has no schema. Before the first round, each connected worker
//! reports the names, types and sums of its columns, and the coordinator derives one common schema.
//!
//! Workers are asked once enough of them are connected. If enough have answered, those that decline or do not
//! answer within [`SCHEMA_TIMEOUT_MS`] are left out. A worker that joins later maps its data to the schema.

use super::{Action, MachineTimer, Millis, roster::WorkerRoster, states::WorkerDecline};
use causes::{Code, PublicMessage};
use proto::{event::RunEvent, v1::AbandonReason};
use std::collections::{BTreeMap, BTreeSet};

/// The time that workers get to read and describe their data.
const SCHEMA_TIMEOUT_MS: Millis = 60_000;

/// The state of schema negotiation: which workers were asked, and what they answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SchemaNegotiation {
    asked: BTreeSet<String>,
    /// The data descriptions received, by worker.
    descriptions: BTreeMap<String, String>,
    /// Workers that declined, each with its reason.
    refused: BTreeMap<String, PublicMessage>,
    /// The start of the current timeout: the first request, or the last expiry.
    since: Option<Millis>,
    /// Whether the descriptions were handed over to build the schema.
    is_over: bool,
    /// The workers of a masked step, which ends when each of them has answered or failed to.
    members: Option<BTreeSet<String>>,
}

impl SchemaNegotiation {
    /// Returns whether the open request is a masked step.
    pub(crate) fn is_masked_step(&self) -> bool {
        self.members.is_some()
    }

    /// Starts a masked step among the workers whose descriptions were handed over.
    pub(super) fn ask_again(&mut self, roster: &WorkerRoster, now: Millis, out: &mut Vec<Action>) {
        *self = Self {
            members: Some(std::mem::take(&mut self.descriptions).into_keys().collect()),
            ..Self::default()
        };
        self.ask_all(roster, now, out);
        self.close(0, out);
    }

    /// Returns the workers that were asked and have not answered.
    pub fn asked(&self) -> impl Iterator<Item = &str> {
        self.asked.iter().map(String::as_str)
    }

    /// Returns one worker that declined, and its reason.
    pub fn refusal(&self) -> Option<(&str, &str)> {
        self.refused.iter().next().map(|(worker, why)| (worker.as_str(), why.text.as_str()))
    }

    /// Returns all workers that declined, each with its reason.
    pub(crate) fn refusals(&self) -> &BTreeMap<String, PublicMessage> {
        &self.refused
    }

    fn knows(&self, worker: &str) -> bool {
        self.asked.contains(worker)
            || self.descriptions.contains_key(worker)
            || self.refused.contains_key(worker)
    }

    /// Sends the schema request to every connected worker that has not received it.
    pub(super) fn ask_all(&mut self, roster: &WorkerRoster, now: Millis, out: &mut Vec<Action>) {
        if self.is_over {
            return;
        }
        let new: Vec<String> = roster
            .available()
            .filter(|worker| {
                !self.knows(worker) && self.members.as_ref().is_none_or(|members| members.contains(*worker))
            })
            .cloned()
            .collect();
        for worker in new {
            self.asked.insert(worker.clone());
            out.push(Action::AskModel { worker });
        }
        if self.since.is_none() {
            self.arm(now, out);
        }
    }

    fn arm(&mut self, now: Millis, out: &mut Vec<Action>) {
        self.since = Some(now);
        out.push(Action::Arm { token: MachineTimer::Census { since: now }, at: now + SCHEMA_TIMEOUT_MS });
    }

    /// Records a worker's data description. Returns false if no request to it was pending.
    pub(super) fn record_description(&mut self, worker: String, text: String) -> bool {
        let was_asked = self.asked.remove(&worker);
        if was_asked {
            self.descriptions.insert(worker, text);
        }
        was_asked
    }

    /// Records that a worker declined the schema request. Returns false if no request to it was pending.
    pub(super) fn record_decline(
        &mut self,
        worker: &str,
        decline: &WorkerDecline,
        out: &mut Vec<Action>,
    ) -> bool {
        let was_asked = self.asked.remove(worker);
        if was_asked {
            self.refused.insert(worker.to_owned(), decline.message());
            out.push(decline.published(worker, 0));
        }
        was_asked
    }

    /// Allows a reconnected worker to be asked again. It may have lost the request, or its problem may be
    /// fixed.
    pub(super) fn forget(&mut self, worker: &str) {
        self.asked.remove(worker);
        self.refused.remove(worker);
    }

    /// Stops waiting for a worker that is gone. Returns whether its answer was pending.
    pub(super) fn leave_out(&mut self, worker: &str) -> bool {
        self.asked.remove(worker)
    }

    /// Cancels the pending requests because the run is paused or has ended. If it has ended, also notifies
    /// the workers that already answered.
    pub(super) fn stop(&mut self, reason: AbandonReason, roster: &WorkerRoster, out: &mut Vec<Action>) {
        self.since = None;
        let mut workers = std::mem::take(&mut self.asked);
        if reason != AbandonReason::Paused {
            workers.extend(self.descriptions.keys().cloned());
        }
        for worker in workers.into_iter().filter(|worker| roster.is_connected(worker)) {
            out.push(Action::Abandon { worker, round: 0, reason });
        }
    }

    /// Handles the timeout. If enough workers have answered, leaves out the rest and returns true.
    pub(super) fn expire(
        &mut self,
        since: Millis,
        now: Millis,
        needed: usize,
        out: &mut Vec<Action>,
    ) -> bool {
        if self.since != Some(since) || self.is_over {
            return false;
        }
        if self.descriptions.len() < needed && !self.is_masked_step() {
            self.arm(now, out);
            return false;
        }
        let workers: Vec<String> = std::mem::take(&mut self.asked).into_iter().collect();
        for worker in &workers {
            self.refused
                .insert(worker.clone(), PublicMessage::new(Code::RunFailed, "it did not answer in time"));
        }
        out.push(Action::Publish(RunEvent::Late { round: 0, workers, stuck: Vec::new() }));
        true
    }

    /// Ends the negotiation if enough workers have answered and no answer is pending.
    pub(super) fn close(&mut self, needed: usize, out: &mut Vec<Action>) {
        let has_enough = self.is_masked_step() || self.descriptions.len() >= needed.max(1);
        if !self.is_over && self.asked.is_empty() && has_enough {
            self.is_over = true;
            out.push(Action::Agree { told: self.descriptions.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Event, RestoredState, RoundMachine, tests::rules},
        *,
    };
    use proto::v1::DeclineReason;

    /// Returns a started machine that needs three workers.
    fn machine() -> RoundMachine {
        let mut machine =
            RoundMachine::new(rules(), RestoredState { needs_schema: true, ..RestoredState::default() });
        machine.handle(Event::Start, 0);
        machine
    }

    fn join(machine: &mut RoundMachine, workers: &[&str]) -> Vec<String> {
        let join = |worker: &&str| machine.handle(Event::Joined { worker: (*worker).to_owned() }, 1);
        let asked = |action| match action {
            Action::AskModel { worker } => Some(worker),
            _ => None,
        };
        workers.iter().flat_map(join).filter_map(asked).collect()
    }

    fn tell(machine: &mut RoundMachine, worker: &str) -> Option<Vec<String>> {
        let described = Event::Described { worker: worker.to_owned(), text: worker.to_uppercase() };
        agreed(machine.handle(described, 2))
    }

    fn agreed(actions: Vec<Action>) -> Option<Vec<String>> {
        actions.into_iter().find_map(|action| match action {
            Action::Agree { told: described } => Some(described.into_values().collect()),
            _ => None,
        })
    }

    #[test]
    fn all_connected_workers_describe_their_data_before_the_first_round() {
        let mut machine = machine();
        assert!(join(&mut machine, &["a", "b"]).is_empty());
        assert_eq!(join(&mut machine, &["c", "d"]), ["a", "b", "c", "d"]);
        assert_eq!(["a", "b", "c"].map(|worker| tell(&mut machine, worker)), [None, None, None]);
        assert_eq!(tell(&mut machine, "d").unwrap(), ["A", "B", "C", "D"]);
        assert_eq!(tell(&mut machine, "d"), None, "it was not asked");
    }

    #[test]
    fn declining_or_late_workers_are_left_out_if_enough_others_answered() {
        let mut machine = machine();
        join(&mut machine, &["a", "b", "c", "d", "e"]);
        let (reason, detail) = (DeclineReason::Data, "no column `x`".to_owned());
        machine.handle(
            Event::Declined {
                worker: "a".into(),
                round: 0,
                reason,
                detail,
                cause: causes::Code::DataUnusable.into(),
            },
            2,
        );
        assert_eq!(machine.schema_negotiation().unwrap().refusal(), Some(("a", "no column `x`")));
        assert_eq!(["b", "c"].map(|worker| tell(&mut machine, worker)), [None, None]);
        let late = Event::Timer(MachineTimer::Census { since: 1 });
        assert_eq!(agreed(machine.handle(late, SCHEMA_TIMEOUT_MS + 1)), None, "two of three");
        assert_eq!(tell(&mut machine, "d"), None);
        let late = Event::Timer(MachineTimer::Census { since: SCHEMA_TIMEOUT_MS + 1 });
        assert_eq!(agreed(machine.handle(late, 2 * SCHEMA_TIMEOUT_MS + 1)).unwrap(), ["B", "C", "D"]);
    }

    #[test]
    fn a_reconnecting_worker_is_asked_for_its_description_again() {
        let mut machine = machine();
        join(&mut machine, &["a", "b", "c"]);
        machine.handle(Event::Left { worker: "b".into() }, 2);
        assert_eq!(join(&mut machine, &["b"]), ["b"]);
    }
}
