//! Tests of asynchronous runs, in virtual time.

use crate::machine::{
    tests::{DIGEST, assigned, rules},
    *,
};
use algorithms::staleness::StalenessWeight;
use proto::{
    digest::Digest,
    v1::{DeclineReason, RejectReason},
};
use spec::AsyncSpec;

const STALE: u64 = 3;

fn fedbuff(buffer_size: usize, concurrency: Option<usize>) -> MachineSettings {
    let staleness = StalenessWeight::default();
    let asynchronous = Some(AsyncSpec::FedBuff { buffer_size, concurrency, staleness, max_staleness: STALE });
    MachineSettings { rounds: 9, min_updates: 1, min_workers: 2, asynchronous, ..rules() }
}

/// A machine with a simulated disk that holds the last persisted or committed state.
struct Scenario {
    machine: RoundMachine,
    rules: MachineSettings,
    disk: RestoredState,
    log: Vec<Action>,
}

impl Scenario {
    fn new(rules: MachineSettings) -> Self {
        let machine = RoundMachine::new(rules.clone(), RestoredState::default());
        let mut scenario = Self { machine, rules, disk: RestoredState::default(), log: Vec::new() };
        scenario.at(0, Event::Start);
        scenario
    }

    fn at(&mut self, now: Millis, event: Event) -> Vec<Action> {
        let actions = self.machine.handle(event, now);
        for action in &actions {
            if *action == Action::Persist {
                self.disk = RestoredState {
                    round: self.machine.round(),
                    members: self.machine.members().clone(),
                    committed: self.machine.committed().clone(),
                    paused: self.machine.is_paused(),
                    async_state: self.machine.async_state().unwrap().clone(),
                    ..RestoredState::default()
                };
            }
        }
        self.log.extend(actions.clone());
        actions
    }

    fn join(&mut self, now: Millis, workers: &[&str]) -> Vec<Action> {
        workers.iter().flat_map(|w| self.at(now, Event::Joined { worker: (*w).to_owned() })).collect()
    }

    fn stored(&mut self, now: Millis, worker: &str, round: u64) -> Vec<Action> {
        let stats = UpdateStats { examples: 5, train_loss: Some(1.0), seconds: 0.1 };
        let kept = StoredUpdate { digest: Digest([round as u8; 32]), steps: 3, lr: 0.1 };
        self.at(now, Event::Stored { worker: worker.to_owned(), round, facts: stats, kept })
    }

    fn update(&mut self, now: Millis, worker: &str, round: u64) -> UploadDecision {
        let actions = self.stored(now, worker, round);
        let verdict = |action| match action {
            Action::Verdict { decision, .. } => Some(decision),
            _ => None,
        };
        actions.into_iter().find_map(verdict).expect("every update gets a verdict")
    }

    fn confirm(&mut self, now: Millis) -> Vec<Action> {
        let round = self.machine.round();
        let async_state = self.machine.async_state().unwrap().clone();
        self.disk.async_state = AsyncState { buffer: Vec::new(), ..async_state };
        self.disk.committed = self.machine.committed().clone();
        self.disk.round = round + 1;
        self.at(now, Event::Committed { round, digest: DIGEST })
    }

    /// Simulates a crash and a restart from the disk.
    fn crash(&mut self, now: Millis) -> Vec<Action> {
        self.machine = RoundMachine::new(self.rules.clone(), self.disk.clone());
        self.at(now, Event::Start)
    }

    fn tasks(&self) -> Vec<(&str, u64)> {
        let tasks = &self.machine.async_state().unwrap().tasks;
        tasks.iter().map(|(worker, version)| (worker.as_str(), *version)).collect()
    }

    fn buffer(&self) -> Vec<(&str, u64, u64)> {
        let buffer = &self.machine.async_state().unwrap().buffer;
        buffer.iter().map(|one| (one.worker.as_str(), one.version, one.staleness)).collect()
    }

    fn is_committing(&self) -> bool {
        *self.machine.phase() == RunPhase::Committing
    }
}

fn reason(decision: &UploadDecision) -> Option<RejectReason> {
    match decision {
        UploadDecision::Reject(refusal) => Some(refusal.reason),
        _ => None,
    }
}

#[test]
fn a_full_buffer_commits_a_version_without_waiting_for_slow_workers() {
    let mut scenario = Scenario::new(fedbuff(2, None));
    assert!(assigned(&scenario.join(1, &["a"])).is_empty(), "one of two workers");
    let opened = scenario.join(2, &["b", "c"]);
    assert_eq!(assigned(&opened), ["a", "b", "c"]);
    let persist = opened.iter().position(|action| *action == Action::Persist).unwrap();
    let assign = opened.iter().position(|action| matches!(action, Action::Assign { .. })).unwrap();
    assert!(persist < assign, "a task is durable before its worker hears of it");
    assert_eq!(scenario.update(3, "a", 0), UploadDecision::Accept);
    assert_eq!(scenario.buffer(), [("a", 0, 0)]);
    assert_eq!(scenario.tasks(), [("b", 0), ("c", 0)], "nobody trains a version twice");
    assert_eq!(scenario.update(4, "b", 0), UploadDecision::Accept);
    assert!(scenario.is_committing());
    let next = scenario.confirm(5);
    assert_eq!(assigned(&next), ["a", "b"]);
    assert_eq!(scenario.tasks(), [("a", 1), ("b", 1), ("c", 0)]);
    // The slow worker is one version behind, so its update has a lower weight.
    assert_eq!(scenario.update(6, "c", 0), UploadDecision::Accept);
    assert_eq!(scenario.buffer(), [("c", 0, 1)]);
    let weight = scenario.log.iter().find_map(|action| match action {
        Action::Publish(RunEvent::UpdateBuffered { staleness: 1, weight, .. }) => Some(*weight),
        _ => None,
    });
    assert!((weight.unwrap() - 0.5_f64.sqrt()).abs() < 1e-12);
    assert_eq!(scenario.tasks(), [("a", 1), ("b", 1), ("c", 1)], "and is asked again at once");
}

#[test]
fn concurrency_is_limited_and_free_slots_are_refilled() {
    let mut scenario = Scenario::new(fedbuff(3, Some(2)));
    scenario.join(1, &["a", "b", "c", "d"]);
    assert_eq!(scenario.tasks(), [("a", 0), ("b", 0)]);
    scenario.update(2, "a", 0);
    assert_eq!(scenario.tasks().len(), 2);
    assert!(!scenario.tasks().contains(&("a", 0)));
    // A disconnected worker loses its slot once the rejoin timeout has passed.
    let lost = scenario.tasks()[0].0.to_owned();
    scenario.at(3, Event::Left { worker: lost.clone() });
    assert_eq!(scenario.tasks().len(), 2);
    scenario.at(3_003, Event::Timer(MachineTimer::Rejoin { worker: lost.clone(), since: 3 }));
    assert_eq!(scenario.tasks().len(), 3, "its own task stays open until its deadline");
    assert_eq!(scenario.update(3_004, &lost, 0), UploadDecision::Accept);
}

#[test]
fn an_update_counts_once_and_only_if_it_was_asked_for() {
    let mut scenario = Scenario::new(fedbuff(3, None));
    scenario.join(1, &["a", "b", "c"]);
    assert_eq!(scenario.update(2, "a", 0), UploadDecision::Accept);
    assert_eq!(scenario.update(2, "a", 0), UploadDecision::Duplicate);
    assert_eq!(reason(&scenario.update(2, "stranger", 0)), Some(RejectReason::StaleRound));
    assert_eq!(reason(&scenario.update(2, "b", 1)), Some(RejectReason::StaleRound));
    scenario.update(2, "b", 0);
    scenario.update(2, "c", 0);
    assert_eq!(scenario.update(2, "a", 0), UploadDecision::Duplicate, "also while it is committed");
    scenario.confirm(3);
    assert_eq!(scenario.update(4, "a", 0), UploadDecision::Duplicate, "and after that");
    assert_eq!(scenario.update(5, "a", 1), UploadDecision::Accept);
    assert_eq!(reason(&scenario.update(6, "a", 0)), Some(RejectReason::StaleRound), "an old one never again");
    assert_eq!(scenario.buffer(), [("a", 1, 0)]);
}

#[test]
fn a_crash_neither_loses_nor_duplicates_updates() {
    let mut scenario = Scenario::new(fedbuff(3, None));
    scenario.join(1, &["a", "b", "c", "d"]);
    scenario.update(2, "a", 0);
    scenario.update(3, "c", 0);
    scenario.crash(10);
    assert_eq!(scenario.buffer(), [("a", 0, 0), ("c", 0, 0)]);
    assert!(!scenario.is_committing(), "those that were connected may come back");
    let back = scenario.join(11, &["a", "b", "c"]);
    assert_eq!(assigned(&back), ["b"], "a and c are in the buffer");
    assert_eq!(scenario.update(12, "a", 0), UploadDecision::Duplicate);
    assert_eq!(scenario.update(12, "b", 0), UploadDecision::Accept);
    // The last update was not persisted, because the commit would have done that. The worker sends it again.
    scenario.crash(20);
    assert_eq!(scenario.buffer().len(), 2);
    assert_eq!(scenario.update(21, "b", 0), UploadDecision::Accept, "the same bytes, offered again");
    assert!(scenario.is_committing());
    scenario.confirm(22);
    scenario.crash(30);
    assert_eq!((scenario.machine.round(), scenario.buffer().len()), (1, 0));
    assert_eq!(scenario.update(31, "b", 0), UploadDecision::Duplicate);
    assert_eq!(
        scenario.update(31, "d", 0),
        UploadDecision::Accept,
        "d has trained the version before all the time"
    );
    assert_eq!(scenario.buffer(), [("d", 0, 1)]);
}

#[test]
fn a_task_that_is_too_stale_is_abandoned_and_reported() {
    let mut scenario = Scenario::new(fedbuff(1, None));
    scenario.join(1, &["a", "b"]);
    for version in 0..=STALE {
        assert_eq!(scenario.update(2 + version, "a", version), UploadDecision::Accept);
        assert!(scenario.tasks().contains(&("b", 0)));
        scenario.confirm(2 + version);
    }
    let last = &scenario.log[scenario.log.len() - 12..];
    assert!(
        last.iter()
            .any(|action| matches!(action, Action::Publish(RunEvent::UpdateRejected { worker, reason, .. })
        if worker == "b" && reason == "too stale")),
        "{last:?}"
    );
    assert!(
        last.iter().any(|action| matches!(action, Action::Abandon { worker, round: 0, .. } if worker == "b"))
    );
    assert_eq!(scenario.tasks(), [("a", STALE + 1), ("b", STALE + 1)]);
    assert_eq!(reason(&scenario.update(9, "b", 0)), Some(RejectReason::TooStale));
    assert_eq!(scenario.update(9, "b", STALE + 1), UploadDecision::Accept);
    let rejected = scenario.log.iter().rev().find_map(|action| match action {
        Action::Commit { rejected, .. } => Some(*rejected),
        _ => None,
    });
    assert_eq!(rejected, Some(2), "counted with the version in which it was given up");
}

#[test]
fn a_task_ends_at_its_deadline_and_is_not_waited_for_again() {
    let mut scenario = Scenario::new(fedbuff(3, None));
    scenario.join(1, &["a", "b"]);
    scenario.update(2, "a", 0);
    assert!(!scenario.is_committing());
    let actions = scenario.at(10_001, Event::Timer(MachineTimer::Task { worker: "b".into(), version: 0 }));
    assert!(
        actions
            .iter()
            .any(|a| matches!(a, Action::Publish(RunEvent::Late { workers, .. }) if workers == &["b"]))
    );
    // Two workers cannot fill a buffer of three, so the partial buffer is committed.
    assert!(scenario.is_committing());
    scenario.confirm(10_002);
    assert_eq!(scenario.tasks(), [("a", 1), ("b", 1)], "late is asked again, since a place is free");
    scenario.update(10_003, "a", 1);
    assert!(scenario.is_committing(), "but not waited for");
    scenario.confirm(10_004);
    assert_eq!(scenario.update(10_005, "b", 1), UploadDecision::Accept, "and counts when it comes");
    assert_eq!(scenario.buffer(), [("b", 1, 1)]);
}

#[test]
fn fewer_workers_than_buffer_slots_do_not_hang_the_run() {
    let mut scenario = Scenario::new(MachineSettings { min_updates: 2, ..fedbuff(10, None) });
    scenario.join(1, &["a", "b"]);
    scenario.update(2, "a", 0);
    assert!(!scenario.is_committing());
    scenario.update(3, "b", 0);
    assert!(scenario.is_committing());
    scenario.confirm(4);
    scenario.update(5, "a", 1);
    scenario.at(6, Event::Left { worker: "b".into() });
    scenario.at(3_006, Event::Timer(MachineTimer::Rejoin { worker: "b".into(), since: 6 }));
    // With one of two updates and no worker training, the run reports that it is waiting until a worker
    // joins.
    assert_eq!(scenario.log.last(), Some(&Action::Publish(RunEvent::Waiting { eligible: 1, needed: 2 })));
    assert_eq!(assigned(&scenario.join(4_000, &["c"])), ["c"]);
    scenario.update(4_001, "c", 1);
    assert!(scenario.is_committing());
}

#[test]
fn the_buffer_survives_pause_and_resume() {
    let mut scenario = Scenario::new(fedbuff(2, None));
    scenario.join(1, &["a", "b", "c"]);
    scenario.update(2, "a", 0);
    let paused = scenario.at(3, Event::Command(OperatorCommand::Pause));
    assert_eq!(paused.iter().filter(|action| matches!(action, Action::Abandon { .. })).count(), 2);
    assert_eq!(reason(&scenario.update(4, "b", 0)), Some(RejectReason::StaleRound));
    scenario.crash(5);
    assert_eq!((scenario.machine.phase(), scenario.buffer().len()), (&RunPhase::Paused, 1));
    scenario.join(6, &["a", "b", "c"]);
    let resumed = scenario.at(7, Event::Command(OperatorCommand::Resume));
    assert_eq!(assigned(&resumed), ["b", "c"]);
    scenario.update(8, "b", 0);
    assert!(scenario.is_committing());
    scenario.at(9, Event::Command(OperatorCommand::Pause));
    let after = scenario.confirm(10);
    assert!(
        after
            .iter()
            .any(|action| matches!(action, Action::Abandon { worker, round: 0, .. } if worker == "c"))
    );
    assert_eq!((scenario.machine.phase(), scenario.tasks().len()), (&RunPhase::Paused, 0));
    scenario.at(11, Event::Command(OperatorCommand::Cancel));
    assert_eq!(scenario.log.last(), Some(&Action::End(RunOutcome::Cancelled)));
    assert_eq!(scenario.machine.async_state(), Some(&AsyncState::default()));
}

#[test]
fn declining_workers_are_retried_and_the_run_fails_if_all_decline() {
    let mut scenario = Scenario::new(fedbuff(2, None));
    scenario.join(0, &["a", "b"]);
    let decline = |worker: &str| Event::Declined {
        worker: worker.into(),
        round: 0,
        reason: DeclineReason::Data,
        detail: String::new(),
        cause: causes::Code::DataUnusable.into(),
    };
    let mut now = 1;
    for attempt in 1..=3 {
        scenario.at(now, decline("a"));
        scenario.at(now, decline("b"));
        assert!(scenario.tasks().is_empty());
        now += 10_000;
        scenario.at(now, Event::Timer(MachineTimer::Deadline { round: 0, attempt }));
    }
    assert!(
        matches!(scenario.log.last(), Some(Action::End(RunOutcome::Failed(why))) if why.text.contains("version 0"))
    );
}

#[test]
fn a_quarantined_worker_loses_its_task_but_its_buffered_update_stays() {
    let mut scenario = Scenario::new(MachineSettings { quarantine_after: 1, ..fedbuff(3, None) });
    scenario.join(1, &["a", "b", "c"]);
    scenario.update(2, "a", 0);
    let (worker, detail) = ("b".to_owned(), "NaN".to_owned());
    scenario.at(3, Event::Rejected { worker, round: 0, reason: RejectReason::NotFinite, detail });
    assert_eq!((scenario.tasks(), scenario.buffer().len()), (vec![("c", 0)], 1));
    scenario.at(4, Event::Quarantine { worker: "c".into(), on: true });
    assert!(scenario.is_committing(), "nobody else is left");
}

#[test]
fn the_last_version_ends_the_run() {
    let mut scenario = Scenario::new(MachineSettings { rounds: 2, ..fedbuff(1, None) });
    scenario.join(1, &["a", "b"]);
    scenario.update(2, "a", 0);
    scenario.confirm(3);
    scenario.update(4, "b", 0);
    let end = scenario.confirm(5);
    assert_eq!(end.last(), Some(&Action::End(RunOutcome::Finished)));
    assert_eq!(reason(&scenario.update(6, "a", 1)), Some(RejectReason::StaleRound));
    assert_eq!(scenario.update(6, "b", 0), UploadDecision::Duplicate);
}
