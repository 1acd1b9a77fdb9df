//! Tests restoring the coordinator's folder from an old backup. Workers must reveal the missing rounds, and
//! those releases must stay charged to the privacy budget.

use crate::fleet::{ProcessFleet, WORKERS, terminate, wait_until};
use coordinator::store::{RunRecord, Store};
use std::{fs, process::Command};

/// A private run that three clients take part in.
const PRIVATE: &str = "rounds = 5
model = { kind = \"linear\" }
data = { name = \"digits\" }
local = { steps = 2 }
cohort = { population = 3, min_workers = 3, deadline_s = 30 }
evaluation = { every = 0 }
[privacy]
unit = \"client\"
adjacency = \"zero_out\"
mechanism = \"central_gaussian\"
clip_norm = 1.0
clipping = \"flat\"
epsilon = 20
delta = 1e-3
sampling = { kind = \"poisson\", rate = 0.999 }
stop = \"schedule\"
";

fn submit(fleet: &ProcessFleet, name: &str) -> Result<String, String> {
    let file = fleet.path("private.toml");
    fs::write(&file, format!("name = \"{name}\"\n{PRIVATE}")).unwrap();
    let made = fleet.run_json(&["run", "submit", file.to_str().unwrap()])?;
    Ok(made[0]["id"].as_str().unwrap().to_owned())
}

/// Returns the total ε in the ledger.
fn spent(fleet: &ProcessFleet) -> Option<f64> {
    fleet.run_json(&["privacy", "ledger", "show", "digits"]).ok()?.first()?["epsilon"].as_f64()
}

fn copy(fleet: &ProcessFleet, from: &str, to: &str) {
    let copied = Command::new("cp").arg("-a").arg(fleet.path(from)).arg(fleet.path(to)).status().unwrap();
    assert!(copied.success());
}

#[test]
#[ignore = "slow: starts real processes"]
fn restoring_an_old_data_folder_refunds_no_privacy_budget() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start();
    wait_until("all workers", || (0..WORKERS).all(|index| fleet.is_connected(index)).then_some(()));
    assert!(terminate(fleet.coordinator.take().unwrap()).success());
    copy(&fleet, "coordinator", "yesterday");
    fleet.start_coordinator();
    let lost = submit(&fleet, "lost").unwrap();
    fleet.events(&lost);
    let before = spent(&fleet).unwrap();
    fleet.kill_coordinator();
    fs::remove_dir_all(fleet.path("coordinator")).unwrap();
    copy(&fleet, "yesterday", "coordinator");
    fleet.start_coordinator();
    let is_whole = |spent: &f64| (spent - before).abs() < 1e-6 * before;
    wait_until("the ledger from the workers' word", || spent(&fleet).filter(is_whole));
    let log = fleet.log("coordinator");
    assert!(log.contains("an older copy") && log.contains("`lost-1`"), "{log}");
    let refused = submit(&fleet, "again").unwrap_err();
    assert!(refused.contains("not even one round fits"), "{refused}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_prepaid_run_that_is_set_aside_keeps_its_charge_and_never_reuses_its_noise() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator();
    let file = fleet.path("private.toml");
    let text = PRIVATE.replace("central_gaussian", "dp_ftrl").replace(
        "sampling = { kind = \"poisson\", rate = 0.999 }",
        "participation.most = 5\nstrategy = { kind = 'toeplitz', factor.kind = 'square_root' }",
    );
    fs::write(&file, format!("name = 'r'\n{text}")).unwrap();
    fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap();
    fleet.run_json(&["backup", "--to", fleet.path("yesterday").to_str().unwrap()]).unwrap();
    (0..WORKERS).for_each(|index| fleet.start_worker(index));
    fleet.events("r-1");
    fleet.kill_coordinator();
    fs::remove_dir_all(fleet.path("coordinator")).unwrap();
    copy(&fleet, "yesterday", "coordinator");
    let folder = fleet.path("coordinator");
    let store = || Store::open(&folder).unwrap();
    let intact = store().runs().unwrap().remove(0);
    store().save(&RunRecord { length: 1 << 40, ..intact.clone() }, &[], None).unwrap();

    fleet.start_coordinator();
    let refused =
        fleet.run_json(&["privacy", "ledger", "reset", "digits", "--reason", "new data"]).unwrap_err();
    assert!(refused.contains("`r-1`") && refused.contains("can still continue"), "{refused}");
    wait_until("a report", || fleet.log("coordinator").contains("knows later rounds of `r-1`").then_some(()));
    fleet.kill_coordinator();
    store().save(&intact, &[], None).unwrap();
    fleet.start_coordinator();
    wait_until("the failure", || {
        fleet.run_json(&["run", "list"]).ok()?[0]["reason"].as_str()?.contains("used twice").then_some(())
    });
}
