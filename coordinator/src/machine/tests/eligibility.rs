//! Tests that a worker with an incompatible model or binary declines once instead of in every round.

use crate::machine::{
    tests::{DIGEST, assigned, rules},
    *,
};
use proto::v1::DeclineReason;

/// Opens the first round of a run with these workers.
fn open(workers: &[&str]) -> (RoundMachine, Vec<Action>) {
    let mut machine = RoundMachine::new(
        MachineSettings { rounds: 9, min_workers: workers.len(), min_updates: 1, ..rules() },
        RestoredState::default(),
    );
    machine.handle(Event::Start, 0);
    let join = |worker: &&str| machine.handle(Event::Joined { worker: (*worker).to_owned() }, 1);
    let opened = workers.iter().flat_map(join).collect();
    (machine, opened)
}

fn decline(machine: &mut RoundMachine, worker: &str, round: u64, reason: DeclineReason) {
    let (worker, detail) = (worker.to_owned(), "another number of classes".to_owned());
    machine.handle(
        Event::Declined { worker, round, reason, detail, cause: causes::Code::DataUnusable.into() },
        2,
    );
}

/// Completes the round with an update from `a`, and returns the workers assigned to the next round.
fn next(machine: &mut RoundMachine, round: u64) -> Vec<String> {
    let stats = UpdateStats { examples: 5, train_loss: None, seconds: 0.1 };
    machine.handle(Event::Update { worker: "a".into(), round, facts: stats }, 3);
    let opened = machine.handle(Event::Committed { round, digest: DIGEST }, 4);
    assigned(&opened).into_iter().map(str::to_owned).collect()
}

#[test]
fn a_worker_with_another_model_declines_once_until_it_reconnects() {
    let (mut machine, opened) = open(&["a", "b", "c"]);
    assert_eq!(assigned(&opened), ["a", "b", "c"]);
    decline(&mut machine, "b", 0, DeclineReason::Spec);
    decline(&mut machine, "c", 0, DeclineReason::Data);
    assert_eq!(next(&mut machine, 0), ["a", "c"], "data may be back in the next round");
    decline(&mut machine, "c", 1, DeclineReason::Model);
    assert_eq!(next(&mut machine, 1), ["a"]);
    machine.handle(Event::Left { worker: "b".into() }, 5);
    machine.handle(Event::Joined { worker: "b".into() }, 6);
    assert_eq!(next(&mut machine, 2), ["a", "b"]);
}

#[test]
fn a_run_that_no_worker_can_train_fails_with_the_reason() {
    let (mut machine, _) = open(&["a", "b"]);
    decline(&mut machine, "b", 0, DeclineReason::Spec);
    let stats = UpdateStats { examples: 5, train_loss: None, seconds: 0.1 };
    machine.handle(Event::Update { worker: "a".into(), round: 0, facts: stats }, 3);
    machine.handle(Event::Left { worker: "a".into() }, 4);
    machine.handle(Event::Timer(MachineTimer::Rejoin { worker: "a".into(), since: 4 }), 3_004);
    let opened = machine.handle(Event::Committed { round: 0, digest: DIGEST }, 3_005);
    assert_eq!(assigned(&opened), ["b"], "nobody else is left");
    for attempt in 0..3 {
        decline(&mut machine, "b", 1, DeclineReason::Spec);
        machine
            .handle(Event::Timer(MachineTimer::Deadline { round: 1, attempt }), 6_000 + u64::from(attempt));
    }
    let RunPhase::Ended(RunOutcome::Failed(reason)) = machine.phase() else {
        panic!("{:?}", machine.phase())
    };
    assert!(reason.text.contains("`b`: another number of classes"), "{reason}");
}
