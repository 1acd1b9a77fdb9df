//! Tests that every round of an analysis has exactly the members of its first round.

use crate::machine::{
    tests::{DIGEST, Scenario, assigned, rules},
    *,
};
use proto::v1::DeclineReason;

/// Opens the first round with `a`, `b` and `c`, and receives the answers of the first two.
fn waiting_for_c() -> Scenario {
    let mut run =
        Scenario::new(MachineSettings { rounds: 9, min_updates: 1, fixed_members: true, ..rules() });
    run.join(1, &["a", "b", "c"]);
    run.update(2, "a", 0);
    run.update(2, "b", 0);
    run
}

fn lose_c(run: &mut Scenario) {
    run.at(3, Event::Left { worker: "c".into() });
    run.at(3_003, Event::Timer(MachineTimer::Rejoin { worker: "c".into(), since: 3 }));
}

#[test]
fn a_round_waits_past_its_deadlines_and_takes_no_substitute() {
    let mut run = waiting_for_c();
    lose_c(&mut run);
    assert!(assigned(&run.join(3_004, &["d"])).is_empty());
    for attempt in 0..5 {
        let now = 10_001 * u64::from(attempt + 1);
        assert!(
            assigned(&run.at(now, Event::Timer(MachineTimer::Deadline { round: 0, attempt }))).is_empty()
        );
    }
    assert!(run.commits().is_empty());
    assert_eq!(assigned(&run.join(60_000, &["c"])), ["c"]);
    run.update(60_001, "c", 0);
    assert_eq!(assigned(&run.at(60_002, Event::Committed { round: 0, digest: DIGEST })), ["a", "b", "c"]);
}

#[test]
fn the_next_round_opens_only_with_every_member() {
    let mut run = waiting_for_c();
    run.update(2, "c", 0);
    lose_c(&mut run);
    run.join(3_004, &["d"]);
    run.at(3_005, Event::Committed { round: 0, digest: DIGEST });
    assert_eq!(*run.machine.phase(), RunPhase::Waiting);
    assert_eq!(assigned(&run.join(3_006, &["c"])), ["a", "b", "c"]);
}

#[test]
fn a_decline_fails_the_run_unless_a_transfer_caused_it() {
    let decline = |reason| {
        let mut run = waiting_for_c();
        run.at(
            3,
            Event::Declined {
                worker: "c".into(),
                round: 0,
                reason,
                detail: "too few rows".into(),
                cause: causes::Code::DataUnusable.into(),
            },
        );
        assert!(run.commits().is_empty());
        run
    };
    let reason = "site `c` declined, and an analysis needs all of its sites: too few rows".to_owned();
    assert_eq!(*decline(DeclineReason::Data).machine.phase(), RunPhase::Ended(RunOutcome::failed(reason)));
    let retry = Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 });
    assert_eq!(assigned(&decline(DeclineReason::Transfer).at(2_003, retry)), ["c"]);
}

#[test]
fn a_failure_names_every_site_that_declines_within_the_grace_period() {
    let mut run = Scenario::new(MachineSettings { fixed_members: true, ..rules() });
    run.join(1, &["a", "b", "c"]);
    for worker in ["b", "a"] {
        run.at(
            3,
            Event::Declined {
                worker: worker.into(),
                round: 0,
                reason: DeclineReason::Data,
                detail: "no".into(),
                cause: causes::Code::DataUnusable.into(),
            },
        );
    }
    assert_eq!(*run.machine.phase(), RunPhase::Training);
    run.at(10_003, Event::Timer(MachineTimer::Census { since: Millis::MAX }));
    let reason = "sites `a`, `b` declined, and an analysis needs all of its sites: no; no reply yet from c";
    assert_eq!(*run.machine.phase(), RunPhase::Ended(RunOutcome::failed(reason.to_owned())));
}

#[test]
fn a_masked_round_waits_for_an_absent_site_beyond_its_attempts() {
    let mut run = Scenario::new(MachineSettings { secure: true, fixed_members: true, ..rules() });
    run.join(1, &["a", "b", "c"]);
    run.update(2, "a", 0);
    run.update(2, "b", 0);
    lose_c(&mut run);
    for attempt in 0..5 {
        run.at(10_001 * u64::from(attempt + 1), Event::Timer(MachineTimer::Deadline { round: 0, attempt }));
    }
    assert!(run.commits().is_empty());
    assert_eq!(assigned(&run.join(60_000, &["c"])), ["c"]);
}
