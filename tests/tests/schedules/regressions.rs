//! Regression tests for seeds that once failed. After fixing a defect found by `main.rs` or the soak test,
//! add its seed here.

use starling_tests::schedules::{FaultProfile, run};

/// Defects, each with the profile, algorithm and seed that showed it.
const REGRESSIONS: &[(&str, &str, &str, u64)] = &[
    ("the deadline of a given-up round closed the one that was opened again", "disks", "scaffold", 35),
    ("a worker that lost its disk trained again after its update was folded", "disks", "feddyn", 165),
    ("substitutes were asked before the disk knew them", "impatient", "feddyn", 2),
    ("an order that the closing of its round overtook counted as lost state", "silent", "scaffold", 32_331),
    ("the sums of impossible evaluations overflowed", "byzantine", "scaffold", 7),
];

#[test]
fn fixed_bugs_do_not_regress() {
    for (defect, profile, algorithm, seed) in REGRESSIONS {
        let profile = FaultProfile::named(profile).expect("the profile exists");
        let report = run(&profile.schedule(algorithm, *seed)).expect("the schedule is valid");
        assert!(report.violation.is_none(), "again: {defect}\n{}", report.explain());
    }
}
