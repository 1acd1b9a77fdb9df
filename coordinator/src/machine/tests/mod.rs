//! Tests of the state machine in virtual time. Each test sends a sequence of events and checks the resulting
//! actions.

mod asynchronous;
mod eligibility;
mod evaluation_waits;
mod fixed_members;
mod repairs;
mod score_sums;
mod secure;
mod selection;
mod snapshot;
mod without_timeout;

use super::*;
use proto::v1::{DeclineReason, RejectReason};

pub(super) const DIGEST: proto::digest::Digest = proto::digest::Digest([7; 32]);

pub(super) fn rules() -> MachineSettings {
    MachineSettings {
        seed: 1,
        rounds: 2,
        fraction: None,
        size: None,
        min_updates: 2,
        min_workers: 3,
        deadline_ms: 10_000,
        silence_ms: None,
        evaluation_silence_ms: None,
        stuck_ms: 4_000,
        rejoin_ms: 3_000,
        quarantine_after: 2,
        federated_every: 0,
        evaluation_only: false,
        fixed_members: false,
        evaluation_ms: 1_000,
        noised: false,
        rate: None,
        sampler: None,
        cap: None,
        secure: false,
        asynchronous: None,
        criteria: None,
    }
}

fn facts() -> UpdateStats {
    UpdateStats { examples: 5, train_loss: Some(1.0), seconds: 0.1 }
}

struct Scenario {
    machine: RoundMachine,
    log: Vec<Action>,
    secrets: u8,
}

impl Scenario {
    fn new(rules: MachineSettings) -> Self {
        let mut scenario =
            Self { machine: RoundMachine::new(rules, RestoredState::default()), log: Vec::new(), secrets: 0 };
        scenario.at(0, Event::Start);
        scenario
    }

    fn at(&mut self, now: Millis, event: Event) -> Vec<Action> {
        if self.machine.needs_secret() {
            self.secrets += 1;
            self.machine.provide_secret(RoundSecret::new([self.secrets; 32]));
        }
        let actions = self.machine.handle(event, now);
        self.log.extend(actions.clone());
        actions
    }

    fn join(&mut self, now: Millis, workers: &[&str]) -> Vec<Action> {
        workers.iter().flat_map(|w| self.at(now, Event::Joined { worker: (*w).to_owned() })).collect()
    }

    fn update(&mut self, now: Millis, worker: &str, round: u64) -> UploadDecision {
        let actions = self.at(now, Event::Update { worker: worker.to_owned(), round, facts: facts() });
        actions
            .into_iter()
            .find_map(|action| match action {
                Action::Verdict { decision, .. } => Some(decision),
                _ => None,
            })
            .expect("every update gets a verdict")
    }

    fn commits(&self) -> Vec<(u64, Vec<String>)> {
        self.log
            .iter()
            .filter_map(|action| match action {
                Action::Commit { round, counted, .. } => {
                    Some((*round, counted.iter().map(|c| c.worker.clone()).collect()))
                }
                _ => None,
            })
            .collect()
    }
}

pub(super) fn assigned(actions: &[Action]) -> Vec<&str> {
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Assign { worker, .. } => Some(worker.as_str()),
            _ => None,
        })
        .collect()
}

fn is_stale(decision: &UploadDecision) -> bool {
    matches!(decision, UploadDecision::Reject(refusal) if refusal.reason == RejectReason::StaleRound)
}

#[test]
fn a_round_proceeds_from_the_first_worker_to_the_commit() {
    let mut scenario = Scenario::new(rules());
    assert!(assigned(&scenario.join(1, &["a", "b"])).is_empty(), "two of three workers");
    let opened = scenario.join(2, &["c"]);
    assert_eq!(assigned(&opened), ["a", "b", "c"]);
    let persist = opened.iter().position(|action| *action == Action::Persist).unwrap();
    let assign = opened.iter().position(|action| matches!(action, Action::Assign { .. })).unwrap();
    assert!(persist < assign, "the opening is durable before anybody hears of it");
    for worker in ["c", "a", "b"] {
        assert_eq!(scenario.update(3, worker, 0), UploadDecision::Accept);
    }
    assert_eq!(scenario.commits(), [(0, vec!["a".to_owned(), "b".to_owned(), "c".to_owned()])]);
    assert!(is_stale(&scenario.update(4, "x", 1)), "nothing is open while the disk is awaited");
    let closed = scenario.at(5, Event::Committed { round: 0, digest: DIGEST });
    assert_eq!(closed.iter().filter(|a| matches!(a, Action::Closed { included: true, .. })).count(), 3);
    assert_eq!(assigned(&closed), ["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(6, worker, 1);
    }
    let end = scenario.at(7, Event::Committed { round: 1, digest: DIGEST });
    assert_eq!(end.last(), Some(&Action::End(RunOutcome::Finished)));
}

#[test]
fn an_update_counts_once_and_only_in_its_round() {
    let mut scenario = Scenario::new(rules());
    scenario.join(1, &["a", "b", "c"]);
    assert_eq!(scenario.update(2, "a", 0), UploadDecision::Accept);
    assert_eq!(scenario.update(2, "a", 0), UploadDecision::Duplicate);
    assert!(is_stale(&scenario.update(2, "b", 1)));
    assert!(matches!(
        scenario.update(2, "stranger", 0),
        UploadDecision::Reject(UpdateRejection { reason: RejectReason::NotAssigned, .. })
    ));
    scenario.update(2, "b", 0);
    scenario.update(2, "c", 0);
    scenario.at(3, Event::Committed { round: 0, digest: DIGEST });
    assert_eq!(scenario.update(4, "a", 0), UploadDecision::Duplicate, "also after the commit");
}

#[test]
fn a_relay_sum_is_accepted_atomically() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    let mut sum = |workers: &[&str]| {
        let update = |worker: &&str| AcceptedUpdate { worker: (*worker).to_owned(), facts: facts() };
        let updates = workers.iter().map(update).collect();
        let actions = scenario.at(1, Event::Summed { round: 0, updates });
        let decision = actions.into_iter().find_map(|action| match action {
            Action::Verdict { decision, .. } => Some(decision),
            _ => None,
        });
        decision.expect("every sum gets a verdict")
    };
    assert!(matches!(sum(&["a", "a"]), UploadDecision::Reject(_)), "a name counts once");
    assert!(matches!(sum(&["a", "stranger"]), UploadDecision::Reject(_)));
    assert_eq!(sum(&["a", "b"]), UploadDecision::Accept);
    assert_eq!(sum(&["a", "b"]), UploadDecision::Duplicate);
    assert!(
        matches!(sum(&["b", "c"]), UploadDecision::Reject(_)),
        "what is counted cannot be taken out of a sum"
    );
    assert_eq!(sum(&["c"]), UploadDecision::Accept);
    assert_eq!(scenario.commits(), [(0, vec!["a".to_owned(), "b".to_owned(), "c".to_owned()])]);
}

#[test]
fn the_deadline_closes_a_round_with_enough_updates_and_names_late_workers() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.update(1, "a", 0);
    scenario.update(1, "b", 0);
    assert!(scenario.commits().is_empty());
    let closed = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert!(closed.contains(&Action::Publish(RunEvent::Late {
        round: 0,
        workers: vec!["c".into()],
        stuck: vec!["c".into()]
    })));
    assert!(closed.iter().any(|action| matches!(action, Action::Abandon { worker, .. } if worker == "c")));
    assert_eq!(scenario.commits()[0].1, ["a", "b"]);
    assert!(is_stale(&scenario.update(10_001, "c", 0)));
}

#[test]
fn a_round_with_too_few_updates_assigns_substitutes_and_continues() {
    let mut scenario = Scenario::new(MachineSettings { size: Some(2), ..rules() });
    scenario.join(0, &["a", "b", "c", "d"]);
    let cohort: Vec<String> = scenario.machine.cohort().keys().cloned().collect();
    assert_eq!(cohort.len(), 2);
    scenario.update(1, &cohort[0], 0);
    let again = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert!(again.iter().any(|a| matches!(a, Action::Publish(RunEvent::RoundShort { .. }))));
    let asked = assigned(&again);
    assert_eq!(asked.len(), 2, "the late one again, and a substitute: {asked:?}");
    let substitute = asked.iter().find(|w| !cohort.contains(&(**w).to_owned())).unwrap().to_owned();
    assert_eq!(scenario.update(11_000, substitute, 0), UploadDecision::Accept);
}

#[test]
fn an_old_timer_is_ignored() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    assert!(scenario.at(1, Event::Timer(MachineTimer::Deadline { round: 7, attempt: 0 })).is_empty());
    scenario.at(2, Event::Left { worker: "a".into() });
    scenario.at(3, Event::Joined { worker: "a".into() });
    let late = scenario.at(5_000, Event::Timer(MachineTimer::Rejoin { worker: "a".into(), since: 2 }));
    assert!(late.is_empty());
}

#[test]
fn a_lost_worker_is_awaited_and_then_dropped() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.update(1, "a", 0);
    scenario.update(1, "b", 0);
    let lost = scenario.at(2, Event::Left { worker: "c".into() });
    assert!(lost.contains(&Action::Publish(RunEvent::WorkerLost { round: 0, worker: "c".into() })));
    assert!(scenario.commits().is_empty(), "it may come back");
    scenario.at(3_002, Event::Timer(MachineTimer::Rejoin { worker: "c".into(), since: 2 }));
    assert_eq!(scenario.commits()[0].1, ["a", "b"]);
}

#[test]
fn a_returning_worker_gets_the_same_round() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.at(1, Event::Left { worker: "a".into() });
    let back = scenario.join(2, &["a"]);
    assert_eq!(assigned(&back), ["a"]);
    assert!(back.contains(&Action::Publish(RunEvent::WorkerReturned { round: 0, worker: "a".into() })));
    scenario.update(3, "b", 0);
    scenario.at(3, Event::Left { worker: "b".into() });
    assert!(
        assigned(&scenario.join(4, &["b"])).is_empty(),
        "its update is folded: it must not train another"
    );
    assert_eq!(scenario.update(5, "b", 0), UploadDecision::Duplicate, "its verdict may have been lost");
}

#[test]
fn a_brief_disconnect_at_round_start_does_not_change_the_cohort() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    scenario.at(2, Event::Left { worker: "b".into() });
    scenario.at(3, Event::Committed { round: 0, digest: DIGEST });
    assert_eq!(scenario.machine.cohort().len(), 3);
    assert_eq!(assigned(&scenario.join(4, &["b"])), ["b"]);
}

#[test]
fn a_worker_that_is_drawn_twice_counts_twice_also_after_a_restart() {
    let sampler = Some(algorithms::cohort::sampler::CohortSampler::WithReplacement {});
    let of =
        |seed| MachineSettings { seed, sampler, size: Some(2), min_updates: 1, min_workers: 2, ..rules() };
    let mut twice = 0;
    for seed in 0..20 {
        let mut scenario = Scenario::new(of(seed));
        scenario.join(1, &["a", "b"]);
        let opening = scenario.machine.opening();
        let cohort = opening.as_ref().unwrap().cohort.clone();
        assert_eq!(cohort.len(), 2, "both draws are kept");
        let again = RoundMachine::new(of(seed), RestoredState { opening, ..RestoredState::default() });
        for worker in &cohort {
            let times = cohort.iter().filter(|other| *other == worker).count();
            assert_eq!((scenario.machine.draws(worker), again.draws(worker)), (times, times));
            twice += usize::from(times == 2);
        }
    }
    assert!((4..36).contains(&twice), "{twice} of 40");
}

#[test]
fn a_restart_resumes_the_same_round() {
    let restored = RestoredState {
        round: 1,
        opening: Some(RoundOpening { round: 1, cohort: vec!["a".into(), "b".into()], secret: None }),
        members: ["a", "b", "c"].map(String::from).into(),
        population_before: 3,
        committed: BTreeMap::from([("a".into(), 0)]),
        ..RestoredState::default()
    };
    let mut scenario =
        Scenario { machine: RoundMachine::new(rules(), restored), log: Vec::new(), secrets: 0 };
    let start = scenario.at(100, Event::Start);
    assert!(start.contains(&Action::Publish(RunEvent::Resumed { round: 1 })));
    let back = scenario.join(101, &["a", "b", "c"]);
    assert_eq!(assigned(&back), ["a", "b"]);
    assert!(
        back.iter().any(|a| matches!(a, Action::Assign { worker, committed: Some(0), .. } if worker == "a"))
    );
    assert_eq!(scenario.update(102, "a", 0), UploadDecision::Duplicate);
    assert_eq!(scenario.update(102, "a", 1), UploadDecision::Accept);
}

#[test]
fn faults_lead_to_quarantine_and_lateness_does_not() {
    let mut scenario = Scenario::new(MachineSettings { rounds: 9, min_updates: 1, ..rules() });
    scenario.join(0, &["a", "b", "c"]);
    for _ in 0..5 {
        scenario.update(1, "a", 3);
    }
    let reject = |round| Event::Rejected {
        worker: "a".into(),
        round,
        reason: RejectReason::NotFinite,
        detail: "element 3 is NaN".into(),
    };
    assert!(!scenario.at(2, reject(0)).iter().any(|a| matches!(a, Action::Quarantine { .. })));
    for worker in ["b", "c"] {
        scenario.update(3, worker, 0);
    }
    assert_eq!(scenario.commits()[0].1, ["b", "c"], "the run goes on without it");
    scenario.at(4, Event::Committed { round: 0, digest: DIGEST });
    assert!(scenario.at(5, reject(1)).contains(&Action::Quarantine { worker: "a".into() }));
    assert!(matches!(
        scenario.machine.offer("a", 1),
        UploadDecision::Reject(UpdateRejection { reason: RejectReason::Quarantined, .. })
    ));
    scenario.at(6, Event::Quarantine { worker: "a".into(), on: false });
    for worker in ["b", "c"] {
        scenario.update(7, worker, 1);
    }
    let next = scenario.at(8, Event::Committed { round: 1, digest: DIGEST });
    assert!(assigned(&next).contains(&"a"));
}

#[test]
fn a_round_that_all_workers_decline_fails_with_the_reason() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    for attempt in 0..3 {
        for worker in ["a", "b", "c"] {
            scenario.at(
                1,
                Event::Declined {
                    worker: worker.into(),
                    round: 0,
                    reason: DeclineReason::Data,
                    detail: "no such data set".into(),
                    cause: causes::Code::DataUnusable.into(),
                },
            );
        }
        scenario.at(
            10_000 * (u64::from(attempt) + 1),
            Event::Timer(MachineTimer::Deadline { round: 0, attempt }),
        );
    }
    assert!(
        matches!(scenario.machine.phase(), RunPhase::Ended(RunOutcome::Failed(reason)) if reason.text.contains("0 of 2"))
    );
}

#[test]
fn the_deadline_is_not_awaited_when_all_workers_have_declined() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    let declined = |worker: &str| Event::Declined {
        worker: worker.into(),
        round: 0,
        reason: DeclineReason::Training,
        detail: "a loss raised an exception".into(),
        cause: causes::Code::DataUnusable.into(),
    };
    for (attempt, now) in [(0, 100), (1, 2_200), (2, 4_300)] {
        scenario.at(now, declined("a"));
        scenario.at(now, declined("b"));
        let token = MachineTimer::Deadline { round: 0, attempt };
        let last = scenario.at(now, declined("c"));
        assert!(last.contains(&Action::Arm { token: token.clone(), at: now + 2_000 }), "{last:?}");
        let due = scenario.at(now + 2_000, Event::Timer(token));
        assert_eq!(assigned(&due), if attempt < 2 { vec!["a", "b", "c"] } else { vec![] });
    }
    assert!(matches!(scenario.machine.phase(), RunPhase::Ended(RunOutcome::Failed(_))));
}

#[test]
fn a_worker_that_joins_after_all_declined_gets_the_rest_of_the_round() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        let (reason, detail) = (DeclineReason::Data, "no such data set".to_owned());
        scenario.at(
            100,
            Event::Declined {
                worker: worker.into(),
                round: 0,
                reason,
                detail,
                cause: causes::Code::DataUnusable.into(),
            },
        );
    }
    let joined = scenario.at(1_000, Event::Joined { worker: "d".into() });
    assert_eq!(assigned(&joined), ["d"]);
    let token = MachineTimer::Deadline { round: 0, attempt: 1 };
    assert!(joined.contains(&Action::Arm { token, at: 10_000 }), "{joined:?}");
    assert_eq!(scenario.at(2_100, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 })), []);
}

#[test]
fn pause_abandons_the_open_round_and_resume_reopens_it() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.update(1, "a", 0);
    let paused = scenario.at(2, Event::Command(OperatorCommand::Pause));
    assert!(paused.contains(&Action::DropUploads));
    assert_eq!(paused.iter().filter(|a| matches!(a, Action::Abandon { .. })).count(), 3);
    assert!(is_stale(&scenario.update(3, "b", 0)));
    let resumed = scenario.at(4, Event::Command(OperatorCommand::Resume));
    assert_eq!(assigned(&resumed), ["a", "b", "c"]);
    assert_eq!(scenario.update(5, "a", 0), UploadDecision::Accept, "what was folded was dropped");
}

#[test]
fn a_pause_during_a_write_is_persisted_after_the_commit() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    // The driver still holds the record from before the commit, while the disk may already have the new one.
    assert!(!scenario.at(2, Event::Command(OperatorCommand::Pause)).contains(&Action::Persist));
    let closed = scenario.at(3, Event::Committed { round: 0, digest: DIGEST });
    assert!(closed.contains(&Action::Persist));
}

#[test]
fn pause_during_a_commit_waits_for_the_disk() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    scenario.at(2, Event::Command(OperatorCommand::Pause));
    let closed = scenario.at(3, Event::Committed { round: 0, digest: DIGEST });
    assert!(closed.iter().any(|action| matches!(action, Action::Closed { included: true, .. })));
    assert!(assigned(&closed).is_empty());
    assert_eq!(scenario.machine.phase(), &RunPhase::Paused);
}

#[test]
fn cancel_ends_the_run_and_later_updates_are_stale() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.at(1, Event::Command(OperatorCommand::Cancel));
    assert_eq!(scenario.machine.phase(), &RunPhase::Ended(RunOutcome::Cancelled));
    assert!(is_stale(&scenario.update(2, "a", 0)));
}

fn sums_of(actions: &[Action]) -> Option<PredictionTotals> {
    actions.iter().find_map(|action| match action {
        Action::FederatedDone { round: 0, found } => Some(found.sums),
        _ => None,
    })
}

#[test]
fn federated_evaluation_sums_reports_and_does_not_wait_for_ever() {
    let mut scenario = Scenario::new(MachineSettings { federated_every: 1, ..rules() });
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    let asked = scenario.at(2, Event::Committed { round: 0, digest: DIGEST });
    assert_eq!(asked.iter().filter(|a| matches!(a, Action::Evaluate { .. })).count(), 3);
    let report = |worker: &str, correct| Event::Evaluated {
        worker: worker.into(),
        round: 0,
        report: WorkerReport {
            by_name: true,
            ..PredictionTotals { predictions: 10, correct, loss_sum: 2.0 }.into()
        },
    };
    scenario.at(3, report("a", 5));
    scenario.at(3, report("a", 5));
    scenario.at(3, report("b", 11));
    assert_eq!(sums_of(&scenario.at(4, Event::Left { worker: "c".into() })), None, "it may return");
    let done = scenario.at(1_002, Event::Timer(MachineTimer::Evaluation { round: 0 }));
    let sums = PredictionTotals { predictions: 10, correct: 5, loss_sum: 2.0 };
    assert_eq!(sums_of(&done), Some(sums), "an impossible report does not count");
    assert_eq!(assigned(&done), ["a", "b"]);
}

#[test]
fn a_slow_worker_that_reports_progress_is_not_stuck() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    let progress = |done| Event::Progress { worker: "a".into(), round: 0, mark: (2, done) };
    scenario.at(3_000, progress(1));
    scenario.at(3_500, Event::Progress { worker: "b".into(), round: 0, mark: (2, 1) });
    scenario.at(3_600, Event::Left { worker: "c".into() });
    let motion = Event::Timer(MachineTimer::Motion { round: 0 });
    assert!(!scenario.at(4_000, motion.clone()).iter().any(|a| matches!(a, Action::Publish(_))));
    scenario.at(6_500, progress(2));
    // A repeated report is not progress.
    scenario.at(7_000, Event::Progress { worker: "b".into(), round: 0, mark: (2, 1) });
    scenario.at(7_000, motion.clone());
    let looked = scenario.at(7_500, motion);
    let stuck = RunEvent::WorkerStuck { round: 0, worker: "b".into(), seconds: 4 };
    assert!(looked.contains(&Action::Publish(stuck)), "{looked:?}");
    assert!(scenario.machine.is_stuck("b") && !scenario.machine.is_stuck("a"));
    scenario.at(9_000, progress(3));
    let late = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    let (workers, stuck) = (vec!["a".into(), "b".into(), "c".into()], vec!["b".into()]);
    assert!(late.contains(&Action::Publish(RunEvent::Late { round: 0, workers, stuck })), "{late:?}");
    // A stalled worker is told to stop before it is reassigned. A slow worker continues.
    let abandoned = |w: &str| late.iter().any(|a| matches!(a, Action::Abandon { worker, .. } if worker == w));
    assert!(abandoned("b") && !abandoned("a"));
    assert_eq!(assigned(&late), ["a", "b"]);
}

#[test]
fn a_deadline_from_before_a_pause_does_not_close_the_round_that_is_opened_again() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.at(1, Event::Command(OperatorCommand::Pause));
    scenario.at(6_000, Event::Command(OperatorCommand::Resume));
    scenario.update(6_001, "a", 0);
    scenario.update(6_001, "b", 0);
    let early = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert!(early.is_empty(), "{early:?}");
    scenario.at(16_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert_eq!(scenario.commits()[0].1, ["a", "b"]);
}

#[test]
fn substitutes_are_persisted_before_they_are_assigned() {
    let mut scenario = Scenario::new(MachineSettings { size: Some(2), ..rules() });
    scenario.join(0, &["a", "b", "c", "d"]);
    let cohort: Vec<String> = scenario.machine.cohort().keys().cloned().collect();
    let declined = |worker: &str| Event::Declined {
        worker: worker.into(),
        round: 0,
        reason: DeclineReason::Data,
        detail: String::new(),
        cause: causes::Code::DataUnusable.into(),
    };
    scenario.at(1, declined(&cohort[0]));
    let early = scenario.at(1, declined(&cohort[1]));
    let late = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 1 }));
    for actions in [early, late] {
        let persist = actions.iter().position(|action| *action == Action::Persist).unwrap();
        let assign = actions.iter().position(|action| matches!(action, Action::Assign { .. })).unwrap();
        assert!(persist < assign, "{actions:?}");
    }
}

#[test]
fn declines_do_not_end_a_run_while_another_worker_is_available() {
    let mut scenario = Scenario::new(MachineSettings { size: Some(2), quarantine_after: 1, ..rules() });
    scenario.join(0, &["a", "b", "c", "d"]);
    // One update is valid. Every other worker, including each substitute, is rejected before the deadline.
    let good = scenario.machine.cohort().keys().next().unwrap().clone();
    scenario.update(1, &good, 0);
    for now in 2..5 {
        let waiting = |(_, member): &(&String, &MemberState)| **member == MemberState::Training;
        let Some(worker) = scenario.machine.cohort().iter().find(waiting).map(|(w, _)| w.clone()) else {
            break;
        };
        let (reason, detail) = (RejectReason::NotFinite, "NaN".to_owned());
        scenario.at(now, Event::Rejected { worker, round: 0, reason, detail });
    }
    scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 2 }));
    assert_eq!(scenario.machine.phase(), &RunPhase::Training);
    // A worker that joins now is assigned at once.
    assert_eq!(assigned(&scenario.join(10_001, &["e"])), ["e"]);
    assert_eq!(scenario.update(10_002, "e", 0), UploadDecision::Accept);
    assert_eq!(scenario.commits()[0].1.len(), 2);
}

#[test]
fn a_worker_that_another_run_put_into_quarantine_is_not_waited_for() {
    let mut scenario = Scenario::new(rules());
    scenario.join(0, &["a", "b", "c"]);
    scenario.update(1, "a", 0);
    scenario.update(1, "b", 0);
    scenario.at(2, Event::Quarantine { worker: "c".into(), on: true });
    assert_eq!(scenario.commits()[0].1, ["a", "b"]);
}

#[test]
fn impossible_evaluations_do_not_overflow() {
    let mut scenario = Scenario::new(MachineSettings { federated_every: 1, ..rules() });
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    scenario.at(2, Event::Committed { round: 0, digest: DIGEST });
    let mut last = Vec::new();
    for (worker, predictions, loss_sum) in [("a", u64::MAX, 1.0), ("b", 4, f64::MAX), ("c", 4, 2.0)] {
        let report =
            WorkerReport { by_name: true, ..PredictionTotals { predictions, correct: 1, loss_sum }.into() };
        last = scenario.at(3, Event::Evaluated { worker: worker.into(), round: 0, report });
    }
    let sums = PredictionTotals { predictions: 4, correct: 1, loss_sum: 2.0 };
    assert_eq!(sums_of(&last), Some(sums), "{last:?}");
}

#[test]
fn equal_events_give_equal_actions() {
    let run = || {
        let mut scenario = Scenario::new(MachineSettings { fraction: Some(0.5), min_updates: 1, ..rules() });
        scenario.join(0, &["d", "b", "a", "c", "e", "f"]);
        for worker in ["a", "b", "c", "d", "e", "f"] {
            scenario.update(1, worker, 0);
        }
        scenario.log
    };
    assert_eq!(run(), run());
}

fn drawn(rate: f64) -> MachineSettings {
    MachineSettings { noised: true, rate: Some(rate), min_updates: 1, ..rules() }
}

const FLEET: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

#[test]
fn a_secretly_sampled_cohort_has_no_substitutes_and_no_minimum() {
    let mut scenario = Scenario::new(MachineSettings { min_workers: 8, ..drawn(0.5) });
    scenario.join(0, &FLEET);
    let cohort: Vec<String> = scenario.machine.cohort().keys().cloned().collect();
    assert!(!cohort.is_empty() && cohort.len() < FLEET.len(), "{cohort:?}");
    let opening = scenario.machine.opening().unwrap();
    assert_eq!((opening.round, &opening.cohort), (0, &cohort));
    assert!(opening.secret.is_some());
    // Only one worker answers, and the others get no substitutes.
    let last = cohort.last().unwrap();
    assert_eq!(scenario.update(5, last, 0), UploadDecision::Accept);
    let actions = scenario.at(10_000, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
    assert!(assigned(&actions).is_empty());
    assert_eq!(scenario.commits(), [(0, vec![last.clone()])]);
    // The secret does not depend on the training seed, and the next round has a new one.
    scenario.at(10_001, Event::Committed { round: 0, digest: DIGEST });
    assert_ne!(scenario.machine.opening().unwrap().secret, opening.secret);
}

#[test]
fn a_round_with_an_empty_sample_is_committed() {
    let mut scenario = Scenario::new(MachineSettings { min_workers: 8, ..drawn(1e-12) });
    scenario.join(0, &FLEET);
    assert_eq!(scenario.commits(), [(0, vec![])]);
    scenario.at(1, Event::Committed { round: 0, digest: DIGEST });
    scenario.at(2, Event::Committed { round: 1, digest: DIGEST });
    assert!(matches!(scenario.log.last(), Some(Action::End(RunOutcome::Finished))), "{:?}", scenario.log);
}

#[test]
fn a_secret_cohort_is_not_resampled_after_a_pause_or_restart() {
    let mut scenario = Scenario::new(MachineSettings { min_workers: 8, ..drawn(0.5) });
    scenario.join(0, &FLEET);
    let first = scenario.machine.opening().unwrap();
    scenario.at(1, Event::Command(OperatorCommand::Pause));
    let held = scenario.machine.opening().unwrap();
    assert_eq!((held.cohort.len(), &held.secret), (0, &first.secret));
    scenario.at(2, Event::Command(OperatorCommand::Resume));
    assert_eq!(scenario.machine.opening(), Some(first.clone()));
    let members = scenario.machine.members().clone();
    let restored = RestoredState { opening: Some(first.clone()), members, ..RestoredState::default() };
    let mut again =
        Scenario { machine: RoundMachine::new(drawn(0.5), restored), log: Vec::new(), secrets: 100 };
    again.at(0, Event::Start);
    assert_eq!(again.machine.opening(), Some(first));
}

#[test]
fn no_worker_exceeds_the_participation_cap() {
    let capped = MachineSettings {
        rounds: 9,
        noised: true,
        cap: Some((2, 2)),
        min_updates: 1,
        min_workers: 2,
        ..rules()
    };
    let mut scenario = Scenario::new(capped);
    scenario.join(0, &["a", "b"]);
    for round in 0..9 {
        let members: Vec<String> = scenario.machine.cohort().keys().cloned().collect();
        if members.is_empty() {
            break;
        }
        // "b" declines the first round.
        for member in members {
            if round == 0 && member == "b" {
                let (worker, detail) = (member, String::new());
                scenario.at(
                    1,
                    Event::Declined {
                        worker,
                        round,
                        reason: DeclineReason::Data,
                        detail,
                        cause: causes::Code::DataUnusable.into(),
                    },
                );
            } else {
                assert_eq!(scenario.update(1, &member, round), UploadDecision::Accept);
            }
        }
        scenario.at(2, Event::Committed { round, digest: DIGEST });
    }
    let taken: Vec<(u64, Vec<String>)> = scenario.commits();
    let rounds = |worker: &str| -> Vec<u64> {
        taken
            .iter()
            .filter(|(_, who)| who.iter().any(|name| name == worker))
            .map(|(round, _)| *round)
            .collect()
    };
    assert_eq!(rounds("a"), [0, 2]);
    assert_eq!(rounds("b"), [1, 3]);
    assert_eq!(scenario.machine.phase(), &RunPhase::Waiting);
}

#[test]
fn a_spent_budget_ends_the_run_with_its_model() {
    let mut scenario = Scenario::new(drawn(1.0));
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    // The round is committed, and the budget does not allow another.
    scenario.at(2, Event::Spent { round: 1, reason: "ε".into() });
    scenario.at(2, Event::Committed { round: 0, digest: DIGEST });
    assert!(
        matches!(scenario.log.last(), Some(Action::End(RunOutcome::Exhausted(why))) if why == "ε"),
        "{:?}",
        scenario.log
    );
    // The budget check fails during the commit, so nothing from the round is released.
    let mut scenario = Scenario::new(drawn(1.0));
    scenario.join(0, &["a", "b", "c"]);
    for worker in ["a", "b", "c"] {
        scenario.update(1, worker, 0);
    }
    let actions = scenario.at(2, Event::Spent { round: 0, reason: "ε".into() });
    assert!(
        actions.contains(&Action::DropUploads)
            && actions.contains(&Action::End(RunOutcome::Exhausted("ε".into())))
    );
}
