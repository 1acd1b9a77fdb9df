//! Tests that a malicious coordinator can neither unmask a sum of too few updates nor unmask a round twice.

use starling_tests::schedules::malicious_coordinator::{ATTACKS, Attack};

/// Number of seeds per attack.
const SEEDS: u64 = 6;

fn trick(name: &str) -> &'static Attack {
    Attack::named(name).unwrap_or_else(|| panic!("no trick `{name}`"))
}

#[test]
#[ignore = "slow: runs fault schedules"]
fn a_lying_coordinator_never_sees_an_update() {
    for trick in ATTACKS {
        for seed in 0..SEEDS {
            trick.run(seed).unwrap_or_else(|error| panic!("{error}"));
        }
    }
}

#[test]
fn an_honest_coordinator_gets_the_sum_of_each_round() {
    for seed in 0..SEEDS {
        let sums = trick("none").run(seed).unwrap();
        assert!(sums.len() == 2 && sums.iter().all(|sum| sum.len() >= 4), "seed {seed}: {sums:?}");
    }
}

#[test]
fn a_coordinator_that_tries_for_a_second_sum_gets_exactly_the_first() {
    for (name, honest_updates) in [("history", 5), ("three", 2), ("restored", 7)] {
        let sums = trick(name).run(0).unwrap();
        assert_eq!(sums.iter().map(Vec::len).collect::<Vec<_>>(), [honest_updates], "{name}");
    }
}

#[test]
fn workers_that_lose_their_commitments_leak_an_update() {
    let error = trick("again").run_with_restore(0).unwrap_err();
    assert!(error.contains("invariant: \"hidden\""), "{error}");
}
