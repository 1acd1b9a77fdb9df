//! Tests that a worker is asked again as soon as it may have been repaired.

use crate::machine::{
    tests::{DIGEST, Scenario, assigned, rules},
    *,
};
use algorithms::staleness::StalenessWeight;
use proto::v1::DeclineReason;
use spec::AsyncSpec;

fn open(settings: MachineSettings) -> Scenario {
    let mut run = Scenario::new(settings);
    run.join(1, &["a", "b", "c"]);
    run
}

/// Restarts `c`, and returns whether it gets an assignment.
fn restart(run: &mut Scenario) -> bool {
    run.at(5, Event::Left { worker: "c".into() });
    assigned(&run.join(6, &["c"])) == ["c"]
}

#[test]
fn a_worker_that_declined_is_assigned_when_it_reconnects() {
    let staleness = StalenessWeight::default();
    let asynchronous =
        Some(AsyncSpec::FedBuff { buffer_size: 3, concurrency: None, staleness, max_staleness: 3 });
    for settings in [
        rules(),
        MachineSettings { secure: true, ..rules() },
        MachineSettings { fixed_members: true, ..rules() },
        MachineSettings { asynchronous, ..rules() },
    ] {
        for reason in [DeclineReason::State, DeclineReason::Model, DeclineReason::Transfer] {
            let mut run = open(settings.clone());
            run.at(
                2,
                Event::Declined {
                    worker: "c".into(),
                    round: 0,
                    reason,
                    detail: String::new(),
                    cause: causes::Code::DataUnusable.into(),
                },
            );
            assert!(restart(&mut run), "{reason:?} with {settings:?}");
            assert_eq!(run.machine.offer("c", 0), UploadDecision::Accept);
        }
    }
}

#[test]
fn a_rejected_worker_is_assigned_if_it_is_needed_and_not_quarantined() {
    let reject = || Event::Rejected {
        worker: "c".into(),
        round: 0,
        reason: RejectReason::NotFinite,
        detail: String::new(),
    };
    let mut run = open(rules());
    run.at(2, reject());
    assert!(!restart(&mut run), "two updates are enough");

    let mut run = open(MachineSettings { min_updates: 3, ..rules() });
    run.at(2, reject());
    assert!(restart(&mut run));
    run.at(7, reject());
    assert!(!restart(&mut run), "it is quarantined");
    assert_eq!(assigned(&run.at(8, Event::Quarantine { worker: "c".into(), on: false })), ["c"]);
}

#[test]
fn a_worker_that_reconnects_while_its_void_round_commits_is_in_the_next_group() {
    let mut run = open(MachineSettings { secure: true, min_updates: 3, ..rules() });
    for worker in ["a", "b", "c"] {
        run.update(2, worker, 0);
    }
    run.at(3, Event::Spoilt { round: 0, reason: "another secret".into(), worker: Some("c".into()) });
    restart(&mut run);
    assert_eq!(assigned(&run.at(7, Event::Committed { round: 0, digest: DIGEST })), ["a", "b", "c"]);
}

#[test]
fn a_mask_mismatch_ends_when_either_side_has_restarted() {
    // Each case lists who restarts before the mismatch of `c` is found, and who restarts after the void round.
    for (before, after, has_left, returns) in [
        (&["a", "b"][..], &[][..], false, true),
        (&["c"], &[], false, true),
        (&["a"], &["b"], false, true),
        (&[], &["a", "b"], false, true),
        (&["a"], &["a"], false, false),
        (&[], &["a", "b"], true, false),
    ] {
        let mut run = open(MachineSettings { secure: true, min_updates: 3, ..rules() });
        for worker in ["a", "b", "c"] {
            run.update(2, worker, 0);
        }
        for &worker in before {
            run.at(3, Event::Joined { worker: worker.into() });
        }
        run.at(4, Event::Spoilt { round: 0, reason: "another secret".into(), worker: Some("c".into()) });
        run.at(5, Event::Committed { round: 0, digest: DIGEST });
        if has_left {
            run.at(6, Event::Left { worker: "c".into() });
        }
        for &worker in after {
            run.at(7, Event::Joined { worker: worker.into() });
        }
        assert_eq!(run.machine.cohort().contains_key("c"), returns, "{before:?}, {after:?}");
        assert_eq!(run.machine.take_readmitted().contains("c"), returns);
    }
}

#[test]
fn a_masked_round_waits_for_the_repair_of_a_site_that_it_cannot_replace() {
    for (reason, has_trained, has_spare, waits) in [
        (DeclineReason::Data, true, false, true),
        (DeclineReason::State, true, false, true),
        (DeclineReason::Privacy, true, false, false),
        (DeclineReason::Data, false, false, false),
        (DeclineReason::Data, true, true, false),
    ] {
        let mut run = open(MachineSettings { secure: true, min_updates: 3, ..rules() });
        run.machine.roster.committed.extend(has_trained.then(|| ("c".to_owned(), 0)));
        if has_spare {
            run.join(1, &["d"]);
        }
        run.update(2, "a", 0);
        run.update(2, "b", 0);
        let ends_attempt = |run: &mut Scenario| {
            let actions = run.at(
                3,
                Event::Declined {
                    worker: "c".into(),
                    round: 0,
                    reason,
                    detail: String::new(),
                    cause: causes::Code::DataUnusable.into(),
                },
            );
            actions
                .iter()
                .any(|action| matches!(action, Action::Arm { token: MachineTimer::Deadline { .. }, .. }))
        };
        assert!(ends_attempt(&mut run), "the first retry is prompt");
        run.at(3, Event::Timer(MachineTimer::Deadline { round: 0, attempt: 0 }));
        assert_eq!(ends_attempt(&mut run), !waits, "{reason:?}, {has_trained}, {has_spare}");
        assert!(restart(&mut run));
    }
}
