//! Tests of best-round selection and early stopping, in virtual time.

use crate::machine::{
    WorkerReport,
    tests::{DIGEST, assigned, rules},
    *,
};
use algorithms::evaluation::{BestMetric, EarlyStopping, RoundScore, SelectionCriteria};

/// Returns settings that stop the run after two evaluated rounds without a lower loss.
fn patient() -> MachineSettings {
    let best = BestMetric { metric: "loss".into(), goal: None };
    let criteria =
        Some(SelectionCriteria { best, stop: Some(EarlyStopping { after: 2, by: 0.0 }), every: 1 });
    MachineSettings { rounds: 9, min_updates: 1, min_workers: 1, criteria, ..rules() }
}

fn committed(machine: &mut RoundMachine, round: u64) -> Vec<Action> {
    let stats = UpdateStats { examples: 5, train_loss: None, seconds: 0.1 };
    machine.handle(Event::Update { worker: "a".into(), round, facts: stats }, round);
    machine.handle(Event::Committed { round, digest: DIGEST }, round)
}

fn judged(machine: &mut RoundMachine, round: u64, value: f64) -> Vec<Action> {
    machine.handle(Event::Judged { round, value: Some(value) }, round)
}

fn started(rules: MachineSettings, restored: RestoredState) -> RoundMachine {
    let mut machine = RoundMachine::new(rules, restored);
    machine.handle(Event::Start, 0);
    machine.handle(Event::Joined { worker: "a".into() }, 0);
    machine
}

#[test]
fn a_round_waits_for_an_evaluation_only_where_that_may_end_the_run() {
    let mut machine = started(patient(), RestoredState::default());
    assert_eq!(assigned(&committed(&mut machine, 0)), ["a"], "one evaluation cannot end it");
    assert!(assigned(&committed(&mut machine, 1)).is_empty(), "two can");
    assert_eq!(machine.phase(), &RunPhase::Judging);
    assert_eq!(assigned(&judged(&mut machine, 0, 0.5)), ["a"], "the other one alone cannot");
    assert!(judged(&mut machine, 1, 0.25).is_empty(), "round 2 is open");
    assert_eq!(assigned(&committed(&mut machine, 2)), ["a"]);
    judged(&mut machine, 2, 0.25);
    committed(&mut machine, 3);
    let reason = "`loss` did not improve in 2 evaluated rounds".to_owned();
    assert_eq!(judged(&mut machine, 3, 0.75).last(), Some(&Action::End(RunOutcome::Stopped(reason))));
    assert_eq!(machine.round(), 4);
    assert_eq!(machine.selection().unwrap().best(), Some(RoundScore { round: 1, value: 0.25 }));
}

#[test]
fn a_restart_waits_for_pending_evaluations() {
    let mut machine = started(patient(), RestoredState::default());
    committed(&mut machine, 0);
    judged(&mut machine, 0, 0.5);
    committed(&mut machine, 1);
    let known = machine.selection().unwrap().clone();
    let restored = |round| RestoredState {
        round,
        members: ["a".to_owned()].into(),
        selection: known.clone(),
        ..RestoredState::default()
    };
    let mut again = started(patient(), restored(3));
    assert_eq!(again.phase(), &RunPhase::Judging, "rounds 1 and 2 were not judged");
    judged(&mut again, 1, 0.75);
    assert!(matches!(judged(&mut again, 2, 0.75).last(), Some(Action::End(RunOutcome::Stopped(_)))));
    assert_eq!(started(patient(), restored(2)).phase(), &RunPhase::Training, "one alone cannot end it");
}

#[test]
fn an_interrupted_evaluation_is_repeated_by_reconnecting_workers() {
    let rules = MachineSettings { federated_every: 1, rounds: 1, ..patient() };
    let members = ["a".to_owned(), "b".to_owned()].into();
    let mut machine =
        RoundMachine::new(rules, RestoredState { round: 1, members, ..RestoredState::default() });
    machine.evaluate_again();
    machine.handle(Event::Start, 0);
    assert_eq!(machine.phase(), &RunPhase::Evaluating);
    let asked = machine.handle(Event::Joined { worker: "a".into() }, 10);
    assert_eq!(asked, [Action::Evaluate { worker: "a".into(), round: 0 }]);
    let report = PredictionTotals { predictions: 4, correct: 3, loss_sum: 1.0 };
    let evaluated = Event::Evaluated {
        worker: "a".into(),
        round: 0,
        report: WorkerReport { by_name: true, ..report.into() },
    };
    assert!(machine.handle(evaluated, 20).is_empty(), "`b` may come back");
    let given_up = Event::Timer(MachineTimer::Rejoin { worker: "b".into(), since: 0 });
    let done = machine.handle(given_up, 3_000);
    assert!(
        matches!(&done[0], Action::FederatedDone { round: 0, found } if found.sums == report),
        "{done:?}"
    );
    assert_eq!(done.last(), Some(&Action::End(RunOutcome::Finished)));
    judged(&mut machine, 0, 0.25);
    assert_eq!(machine.selection().unwrap().best().map(|best| best.round), Some(0), "though it has ended");
}

/// Interrupted simulations keep their machine as JSON.
#[test]
fn a_snapshot_without_model_selection_fields_is_read() {
    let machine = started(MachineSettings { criteria: None, ..patient() }, RestoredState::default());
    let mut kept = serde_json::to_value(&machine).unwrap();
    let fields = kept.as_object_mut().unwrap();
    assert!(fields.remove("selection").is_some() && fields.remove("unevaluated").is_some());
    assert!(fields["rules"].as_object_mut().unwrap().remove("criteria").is_some());
    let read: RoundMachine = serde_json::from_value(kept).unwrap();
    assert_eq!((read.phase(), read.selection()), (&RunPhase::Training, None));
}
