//! No run, whether submitted or stored, stops the coordinator or prevents its start.

use super::{outcome, submit, submit_waiting};
use crate::fleet::{ProcessFleet, terminate, wait_until};
use coordinator::store::Store;
use std::{fs, process::Command};

/// Returns a command that may allocate about 400 MB, whatever the number of cores.
fn limited() -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -d 400000 && exec "$0" "$@""#, env!("CARGO_BIN_EXE_starling")]);
    command.env("TOKIO_WORKER_THREADS", "2").env("RAYON_NUM_THREADS", "1");
    command
}

fn start_limited(fleet: &mut ProcessFleet) {
    let mut command = limited();
    command.args(["coordinator", "--config"]).arg(fleet.path("coordinator.toml"));
    fleet.start_coordinator_as(command);
}

fn mlp(data: &str, hidden: &str) -> String {
    format!(
        "name = 'r'\nrounds = 1\nmodel = {{ kind = 'mlp', hidden = [{hidden}] }}\ndata.name = '{data}'\ncohort.min_workers = 1"
    )
}

fn failure(fleet: &ProcessFleet, run: &str) -> Option<String> {
    let shown = fleet.run_json(&["run", "show", run]).unwrap().remove(0);
    (shown["state"] == "failed").then(|| shown["reason"].to_string())
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_model_above_the_memory_limit_is_refused_before_it_is_built() {
    let mut fleet = ProcessFleet::new(false);
    let (table, config, file) = (fleet.path("t.csv"), fleet.path("worker-1.toml"), fleet.path("run.toml"));
    fs::write(&table, "a,y\n".to_owned() + &"1.5,0\n2.5,1\n4.5,1\n".repeat(30)).unwrap();
    let text = fs::read_to_string(&config).unwrap();
    let own = text.split("share").next().unwrap();
    fs::write(config, format!("{own}[data.t]\nkind = 'table'\npath = '{}'", table.display())).unwrap();
    start_limited(&mut fleet);
    fleet.start_worker(0);

    fs::write(&file, mlp("digits", "60000, 60000") + "\ndata.partition.kind = 'iid'").unwrap();
    let submitted = fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap_err();
    let simulated = outcome(limited().current_dir(&fleet.folder).args([
        "simulate",
        "run.toml",
        "--threads=1",
        "--clients=2",
    ]))
    .1;
    let run = submit(&fleet, &mlp("t", "7000, 7000"), &[]);
    let negotiated = wait_until("the failure", || failure(&fleet, &run));
    for refusal in [submitted, simulated, negotiated] {
        assert!(refusal.contains("may use 409.6 MB"), "{refusal}");
    }
}

#[test]
#[ignore = "slow: starts real processes"]
fn runs_that_cannot_be_loaded_are_listed_kept_and_deleted() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator();
    let runs = ["1", "2", "3", "4"].map(|hidden| submit(&fleet, &mlp("digits", hidden), &[]));
    fleet.kill_coordinator();
    let store = Store::open(&fleet.path("coordinator")).unwrap();
    let intact = store.runs().unwrap();
    let mut broken = intact.clone();
    broken[0].length = 1 << 40;
    broken[1].spec.algorithm.kind = "of-the-future".to_owned();
    for record in &mut broken[2..] {
        // A run without these keys stores NaN as null, which cannot be decoded as a number.
        (record.spec.data.held_out, record.spec.share_result) = (None, None);
        record.spec.local.lr = f32::NAN;
    }
    for record in &broken {
        store.save(record, &[], None).unwrap();
    }
    drop(store);

    fleet.start_coordinator();
    for (run, cause) in runs.iter().zip(["of memory", "of-the-future", "null", "null"]) {
        let reason = failure(&fleet, run).unwrap();
        assert!(reason.contains(cause) && reason.contains("run delete"), "{reason}");
        assert!(fleet.run_json(&["run", "resume", run]).unwrap_err().contains(cause));
        assert!(fleet.page(&format!("/runs/{run}")).contains("cannot be loaded"));
    }
    submit_waiting(&fleet, "other");
    fleet.run_json(&["backup", "--to", fleet.path("copy").to_str().unwrap()]).unwrap();
    assert_eq!(fs::read_dir(fleet.path("copy/vectors")).unwrap().count(), 5);
    for run in &runs[..3] {
        assert_ne!(fleet.run_json(&["run", "delete", run]).unwrap()[0]["freed_bytes"], 0);
    }
    assert_eq!(fleet.run_json(&["run", "list"]).unwrap().len(), 2);

    fleet.kill_coordinator();
    Store::open(&fleet.path("coordinator")).unwrap().save(&intact[3], &[], None).unwrap();
    fleet.start_coordinator();
    assert_eq!(failure(&fleet, &runs[3]), None, "its vectors were kept");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_stored_run_above_the_estimate_is_loaded_until_one_crash() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator();
    // The model has 65 MB. Release e83ad368 required four times that, and the estimate is more than eight times.
    let run = submit(&fleet, &(mlp("digits", "3650, 3650") + "\nalgorithm.kind = 'scaffold'"), &[]);
    terminate(fleet.coordinator.take().unwrap());
    start_limited(&mut fleet);
    assert_eq!(failure(&fleet, &run), None);
    fleet.kill_coordinator();
    // The crash may come some rounds after the start.
    let store = Store::open(&fleet.path("coordinator")).unwrap();
    let mut record = store.runs().unwrap().remove(0);
    record.round = 1;
    store.save(&record, &[], None).unwrap();
    drop(store);
    start_limited(&mut fleet);
    let reason = failure(&fleet, &run).unwrap();
    assert!(reason.contains("crashed in round 1") && reason.contains("may use 409.6 MB"), "{reason}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_large_run_is_set_aside_after_repeated_crashes_until_a_clean_stop() {
    let mut fleet = ProcessFleet::new(false);
    start_limited(&mut fleet);
    let (large, small) = (submit(&fleet, &mlp("digits", "2000, 2000"), &[]), submit_waiting(&fleet, "small"));
    for _ in 0..4 {
        assert_eq!(failure(&fleet, &large), None);
        fleet.kill_coordinator();
        start_limited(&mut fleet);
    }
    assert!(failure(&fleet, &large).unwrap().contains("crashed 3 times in round 0"));
    assert_eq!(failure(&fleet, &small), None);
    terminate(fleet.coordinator.take().unwrap());
    start_limited(&mut fleet);
    assert_eq!(failure(&fleet, &large), None);
}
