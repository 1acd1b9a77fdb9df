//! Tests runs that wait for a site, and the files that ended and deleted runs leave on each machine.

use super::{configure, export, outcome, starling, submit};
use crate::{
    fleet::{ProcessFleet, WORKERS, wait_until, worker_name},
    relayed::Region,
};
use std::{collections::BTreeSet, fs, time::Duration};

/// No deadline passes during a test, so only a reconnection can continue a round.
const RUN: &str = "name = 'r'
rounds = 2
model.kind = 'linear'
data.name = 'digits'
local.steps = 1
cohort = { min_workers = 3, min_updates = 3, rejoin_s = 0, deadline_s = 3600 }
";
const MASKED: &str = "[secure]\n";
const ASYNCHRONOUS: &str = "[async]\nkind = 'fedbuff'\nbuffer_size = 3\n";

fn files(fleet: &ProcessFleet, folder: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(fleet.path(folder)).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
#[ignore = "slow: kills processes"]
fn runs_name_a_site_behind_a_relay_and_ask_it_again_once_it_is_repaired() {
    let mut fleet = ProcessFleet::new(false);
    fleet.share_secret();
    let fault = "policy.min_records = 1000";
    configure(&fleet, "worker-3.toml", fault);
    let mut region = Region::start(&mut fleet);
    let runs = ["", ASYNCHRONOUS, MASKED].map(|keys| submit(&fleet, &format!("{RUN}{keys}"), &[]));
    for run in &runs {
        fleet.await_alert(run, "worker_excluded", "north.worker-3");
    }
    region.kill_worker(2);
    for run in &runs {
        let reason = fleet.await_alert(run, "worker_missing", "north.worker-3");
        assert!(reason.contains("north.worker-3"), "{reason}");
    }
    let file = fleet.path("worker-3.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(fault, "")).unwrap();
    region.start_worker(&fleet, 2);
    for run in &runs {
        fleet.events(run);
        assert_eq!(fleet.metrics(run)[1]["participants"], WORKERS);
    }
    let events = fleet.events(&submit(&fleet, &format!("{RUN}{MASKED}"), &[]));
    assert!(events.iter().all(|event| event["event"] != "waiting"), "all workers were connected: {events:?}");
}

#[test]
#[ignore = "slow: kills processes"]
fn ended_runs_keep_only_the_vectors_for_export_and_extension() {
    let mut fleet = ProcessFleet::new(false);
    fleet.share_secret();
    fleet.start();
    let expect_files = |fleet: &ProcessFleet, count: usize| {
        wait_until(&format!("{count} vectors"), || {
            (files(fleet, "coordinator/vectors").len() == count).then_some(())
        });
    };
    let finish = |fleet: &ProcessFleet, run: &str, count| {
        fleet.events(run);
        expect_files(fleet, count);
        let digest = export(fleet, run).unwrap();
        fleet.run_json(&["run", "delete", run]).unwrap();
        digest
    };
    for keys in [MASKED, ASYNCHRONOUS] {
        finish(&fleet, &submit(&fleet, &format!("{RUN}{keys}"), &[]), 1);
    }
    // The model, its average, its momentum, its encoding and its rounding error. They are large enough to be recycled.
    let momentum = |rounds: u32| {
        RUN.replace("rounds = 2", &format!("rounds = {rounds}"))
            .replace("'linear'", "'mlp'\nmodel.hidden = [100]")
            + "algorithm.kind = 'fedavgm'\ndownload.kind = 'int8'\naverage.ema.decay = 0.5\nevaluation.best = 'none'\n"
    };
    let undisturbed = finish(&fleet, &submit(&fleet, &momentum(3), &[]), 5);
    let run = submit(&fleet, &momentum(2), &[]);
    fleet.events(&run);
    fs::write(fleet.path("coordinator/vectors").join("ab".repeat(32)), "left by an earlier release").unwrap();
    fleet.kill_and_start(WORKERS, Duration::ZERO);
    expect_files(&fleet, 5);
    fleet.run_json(&["run", "extend", &run, "--rounds", "1"]).unwrap();
    assert_eq!(finish(&fleet, &run, 5), undisturbed);

    let run = submit(&fleet, &momentum(100_000), &[]);
    wait_until("two rounds", || (fleet.metrics(&run).len() >= 2).then_some(()));
    fleet.run_json(&["run", "cancel", &run]).unwrap();
    expect_files(&fleet, 2);
    fleet.kill_and_start(WORKERS, Duration::ZERO);
    export(&fleet, &run).unwrap();
    let to = fleet.path("average.safetensors");
    fleet.run_json(&["run", "export", &run, "--average", "ema", "--to", to.to_str().unwrap()]).unwrap();
}

#[test]
#[ignore = "slow: kills processes"]
fn sites_free_the_state_of_deleted_runs_and_keep_their_results_and_history() {
    let mut fleet = ProcessFleet::new(false);
    fleet.share_secret();
    let mut region = Region::start(&mut fleet);
    let runs = [
        "algorithm.kind = 'scaffold'".to_owned(),
        "algorithm = { kind = 'diloco', overlap = true }".to_owned(),
        format!("algorithm.kind = 'scaffold'\n{MASKED}"),
    ]
    .map(|keys| submit(&fleet, &format!("{RUN}{keys}"), &[]));
    let expect_states = |index: usize, runs: &[String]| {
        let expected: BTreeSet<String> = runs.iter().map(|run| format!("{run}.finished")).collect();
        wait_until(&format!("{expected:?} at worker {index}"), || {
            let mut found = files(&fleet, &format!("{}/runs", worker_name(index)));
            found.remove("heard.json");
            (found == expected).then_some(())
        });
    };
    let records = || {
        [("results", 0), ("history", 0), ("results", 2), ("history", 2)].map(|(command, index)| {
            let config = fleet.path(&format!("{}.toml", worker_name(index)));
            let (code, text) =
                outcome(starling().args(["worker", command, "--json", "--config"]).arg(config));
            assert!(code == Some(0) && runs.iter().all(|run| text.contains(run)), "{text}");
            text
        })
    };
    (0..WORKERS).for_each(|index| expect_states(index, &runs));
    let before = records();

    region.kill_worker(2);
    for run in &runs[1..] {
        fleet.run_json(&["run", "delete", run]).unwrap();
    }
    (0..2).for_each(|index| expect_states(index, &runs[..1]));
    region.start_worker(&fleet, 2);
    expect_states(2, &runs[..1]);

    // A worker of an earlier release has only its list of recent runs.
    region.kill_worker(2);
    fs::remove_dir_all(fleet.path("worker-3/stored-runs")).unwrap();
    fleet.run_json(&["run", "delete", &runs[0]]).unwrap();
    region.start_worker(&fleet, 2);
    (0..WORKERS).for_each(|index| expect_states(index, &[]));
    assert_eq!(records(), before);

    for (command, run) in [("show", "r-2"), ("show", "r"), ("watch", "r-1"), ("delete", "r-1")] {
        let (code, text) = outcome(starling().args(["run", command, run, "--coordinator", &fleet.url()]));
        assert!(code == Some(66) && text.contains("had 2 rounds and was deleted"), "{text}");
    }
    assert!(fleet.page_with_status("/runs/r-1", 404).contains("was deleted"));
}
