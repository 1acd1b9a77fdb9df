//! Fetches the initial weights of a custom model, which only workers have, before the first round.
//!
//! One worker is asked once enough are connected. The next one is asked if that worker declines, is gone, or
//! misses the round deadline while another could answer. Once the weights are stored, the driver creates a
//! new machine.

use super::{Action, MachineTimer, Millis, UploadDecision, roster::WorkerRoster, states::WorkerDecline};
use proto::{
    event::RunEvent,
    v1::{AbandonReason, RejectReason},
};
use std::collections::BTreeMap;

/// The state of the request for a run's initial model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelSearch {
    /// The worker whose answer is pending, and the time at which it was asked.
    asked: Option<(String, Millis)>,
    /// Workers that cannot provide the model, each with its reason.
    refused: BTreeMap<String, String>,
}

impl ModelSearch {
    /// Returns the worker whose answer is pending.
    pub fn asked(&self) -> Option<&str> {
        self.asked.as_ref().map(|(worker, _)| worker.as_str())
    }

    /// Returns one worker that cannot provide the model, and its reason.
    pub fn refusal(&self) -> Option<(&str, &str)> {
        self.refused.iter().next().map(|(worker, why)| (worker.as_str(), why.as_str()))
    }

    /// Decides whether a worker may upload the initial model.
    pub(super) fn offer(&self, worker: &str) -> UploadDecision {
        if self.asked() == Some(worker) {
            return UploadDecision::Accept;
        }
        UploadDecision::reject(RejectReason::NotAssigned, "the run did not ask this worker for its model")
    }

    /// Asks the first suitable worker in name order, unless a request is already pending.
    pub(super) fn ask(
        &mut self,
        roster: &WorkerRoster,
        now: Millis,
        deadline_ms: Millis,
        out: &mut Vec<Action>,
    ) {
        if self.asked.is_some() {
            return;
        }
        let Some(worker) = self.next_to_ask(roster) else { return };
        self.asked = Some((worker.clone(), now));
        out.push(Action::Publish(RunEvent::ModelRequested { worker: worker.clone() }));
        out.push(Action::AskModel { worker });
        self.arm(now + deadline_ms, out);
    }

    fn next_to_ask(&self, roster: &WorkerRoster) -> Option<String> {
        let could = |worker: &&String| {
            self.asked() != Some(worker.as_str()) && !self.refused.contains_key(worker.as_str())
        };
        roster.available().find(could).cloned()
    }

    fn arm(&self, at: Millis, out: &mut Vec<Action>) {
        let Some((worker, since)) = self.asked.clone() else { return };
        out.push(Action::Arm { token: MachineTimer::Model { worker, since }, at });
    }

    /// Handles a reconnected worker: repeats a pending request, which it may have lost, and forgets an
    /// earlier decline.
    pub(super) fn ask_again(&mut self, worker: &str, out: &mut Vec<Action>) {
        self.refused.remove(worker);
        if self.asked() == Some(worker) {
            out.push(Action::AskModel { worker: worker.to_owned() });
        }
    }

    /// Records that a worker declined the model request. Returns false if no request to it was pending.
    pub(super) fn record_decline(
        &mut self,
        worker: &str,
        decline: &WorkerDecline,
        out: &mut Vec<Action>,
    ) -> bool {
        if self.asked() != Some(worker) {
            return false;
        }
        self.asked = None;
        self.refused.insert(worker.to_owned(), decline.detail.clone());
        out.push(decline.published(worker, 0));
        true
    }

    /// Drops the pending request to a worker that is gone.
    pub(super) fn give_up(&mut self, worker: &str) {
        if self.asked() == Some(worker) {
            self.asked = None;
        }
    }

    /// Cancels the pending request because the run is paused or has ended, or the worker is too slow.
    pub(super) fn abandon(&mut self, reason: AbandonReason, roster: &WorkerRoster, out: &mut Vec<Action>) {
        if let Some((worker, _)) = self.asked.take().filter(|(worker, _)| roster.is_connected(worker)) {
            out.push(Action::Abandon { worker, round: 0, reason });
        }
    }

    /// Handles the timeout of the request made at `since`. Asks another worker if there is one, and otherwise
    /// keeps waiting.
    pub(super) fn expire(
        &mut self,
        worker: &str,
        since: Millis,
        roster: &WorkerRoster,
        now: Millis,
        deadline_ms: Millis,
        out: &mut Vec<Action>,
    ) {
        if self.asked != Some((worker.to_owned(), since)) {
            return;
        }
        if self.next_to_ask(roster).is_none() {
            return self.arm(now + deadline_ms, out);
        }
        self.abandon(AbandonReason::Deadline, roster, out);
        let workers = vec![worker.to_owned()];
        out.push(Action::Publish(RunEvent::Late { round: 0, workers, stuck: Vec::new() }));
        self.refused.insert(worker.to_owned(), "it did not answer in time".to_owned());
        self.ask(roster, now, deadline_ms, out);
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Event, OperatorCommand, RestoredState, RoundMachine, tests::rules},
        *,
    };
    use proto::v1::DeclineReason;

    /// Returns a started machine that needs three workers. All times are in milliseconds.
    fn machine() -> RoundMachine {
        let mut machine =
            RoundMachine::new(rules(), RestoredState { needs_model: true, ..RestoredState::default() });
        machine.handle(Event::Start, 0);
        machine
    }

    fn join(machine: &mut RoundMachine, now: Millis, workers: &[&str]) -> Vec<String> {
        let join = |worker: &&str| machine.handle(Event::Joined { worker: (*worker).to_owned() }, now);
        asked(&workers.iter().flat_map(join).collect::<Vec<_>>())
    }

    fn asked(actions: &[Action]) -> Vec<String> {
        let asked = |action: &Action| match action {
            Action::AskModel { worker } => Some(worker.clone()),
            _ => None,
        };
        actions.iter().filter_map(asked).collect()
    }

    fn declined(worker: &str) -> Event {
        let (reason, detail) = (DeclineReason::Model, "no such width".to_owned());
        Event::Declined {
            worker: worker.to_owned(),
            round: 0,
            reason,
            detail,
            cause: causes::Code::DataUnusable.into(),
        }
    }

    fn late(worker: &str, since: Millis) -> Event {
        Event::Timer(MachineTimer::Model { worker: worker.to_owned(), since })
    }

    #[test]
    fn the_first_worker_by_name_is_asked_once_enough_have_joined() {
        let mut machine = machine();
        assert!(join(&mut machine, 1, &["c", "b"]).is_empty());
        assert_eq!(join(&mut machine, 2, &["a"]), ["a"]);
        assert_eq!(machine.offer("a", 0), UploadDecision::Accept);
        assert!(matches!(machine.offer("b", 0), UploadDecision::Reject(_)));
        assert_eq!(join(&mut machine, 3, &["a"]), ["a"], "it may have lost the question");
    }

    #[test]
    fn a_worker_that_declined_is_asked_again_after_reconnecting() {
        let mut machine = machine();
        join(&mut machine, 1, &["a", "b", "c"]);
        for (worker, next) in [("a", Some("b")), ("b", Some("c")), ("c", None)] {
            assert_eq!(asked(&machine.handle(declined(worker), 2)).first().map(String::as_str), next);
        }
        assert_eq!(machine.model_search().unwrap().refusal(), Some(("a", "no such width")));
        machine.handle(Event::Left { worker: "b".into() }, 3);
        assert_eq!(join(&mut machine, 4, &["b"]), ["b"]);
    }

    #[test]
    fn a_slow_worker_is_awaited_while_no_other_can_answer() {
        let mut machine = machine();
        join(&mut machine, 1, &["a", "b", "c"]);
        assert_eq!(asked(&machine.handle(late("a", 1), 10_001)), ["b"]);
        machine.handle(declined("b"), 10_002);
        assert_eq!(machine.model_search().unwrap().asked(), Some("c"));
        let again = machine.handle(late("c", 10_002), 20_002);
        assert!(matches!(again.as_slice(), [Action::Arm { at: 30_002, .. }]), "{again:?}");
        assert_eq!(machine.offer("c", 0), UploadDecision::Accept);
    }

    #[test]
    fn a_lost_worker_or_a_pause_cancels_the_model_request() {
        let mut machine = machine();
        join(&mut machine, 1, &["a", "b", "c", "d"]);
        machine.handle(Event::Left { worker: "a".into() }, 2);
        let given_up = Event::Timer(MachineTimer::Rejoin { worker: "a".into(), since: 2 });
        assert_eq!(asked(&machine.handle(given_up, 3_002)), ["b"]);
        let paused = machine.handle(Event::Command(OperatorCommand::Pause), 3_003);
        assert!(
            paused.iter().any(|action| matches!(action, Action::Abandon { worker, .. } if worker == "b"))
        );
        assert!(matches!(machine.offer("b", 0), UploadDecision::Reject(_)));
        assert_eq!(asked(&machine.handle(Event::Command(OperatorCommand::Resume), 3_004)), ["b"]);
    }
}
