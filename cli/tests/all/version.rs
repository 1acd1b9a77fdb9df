//! Tests that `--version` and `worker list` identify the build.

use crate::fleet::{ProcessFleet, wait_until};
use std::process::Command;

#[test]
fn a_worker_is_listed_with_the_build_that_its_version_flag_prints() {
    let output = Command::new(env!("CARGO_BIN_EXE_starling")).arg("--version").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let build = env!("STARLING_BUILD_ID");
    assert!(!build.is_empty());
    assert_eq!(printed, format!("starling {} ({build})\n", env!("CARGO_PKG_VERSION")));

    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator();
    fleet.start_worker(0);
    wait_until("the worker", || fleet.is_connected(0).then_some(()));
    assert_eq!(fleet.run_json(&["worker", "list"]).unwrap()[0]["program"], printed.trim_end());
}
