//! Tests that an analysis either waits, fails or gives the undisturbed result when processes or rows go missing.

use super::{ALL_KINDS, GLM, ROWS, TREES, result, simulate, submit, submit_with_cohort, table, wards};
use crate::fleet::{ProcessFleet, TEST_TIMEOUT, WORKERS, generate_secret, wait_until};
use serde_json::Value;
use std::{
    fs,
    time::{Duration, Instant},
};

/// An analysis with enough rounds to be interrupted several times.
pub(super) fn long_analysis() -> String {
    TREES.replace("count = 3", "count = 8")
}

fn show(fleet: &ProcessFleet, run: &str) -> Value {
    fleet.run_json(&["run", "show", run]).unwrap().remove(0)
}

/// Waits until the second worker is about to send its answer in this round. Its disclosure record shows that sooner
/// than a command could.
pub(super) fn await_answer(fleet: &ProcessFleet, run: &str, round: u64) {
    let (entry, started) = (format!(r#""run":"{run}","round":{round},"#), Instant::now());
    while !fs::read_to_string(fleet.path("worker-2/disclosures.jsonl"))
        .is_ok_and(|record| record.contains(&entry))
    {
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "round {round} does not come: {}",
            show(fleet, run)["reason"]
        );
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
#[ignore = "slow: kills processes"]
fn an_analysis_has_the_same_result_after_any_process_is_killed() {
    let mut fleet = wards(&format!("{ALL_KINDS}\ntrusts_coordinator = true"));
    fleet.share_secret();
    fleet.start();
    let expected = simulate(&fleet, &long_analysis());
    for masks in ["", "[secure]\n"] {
        let run = submit(&fleet, &format!("{}{masks}", long_analysis()));
        for (victim, round) in [(0, 1), (WORKERS, 5), (1, 11), (WORKERS, 15)] {
            await_answer(&fleet, &run, round);
            fleet.kill_and_start(victim, Duration::ZERO);
        }
        assert_eq!(result(&fleet, &run).unwrap(), expected);
        fleet.kill_and_start(WORKERS, Duration::ZERO);
        assert_eq!(result(&fleet, &run).unwrap(), expected);
    }
}

#[test]
#[ignore = "slow: kills processes"]
fn a_missing_site_or_changed_rows_never_give_a_partial_result() {
    let mut fleet = wards(&format!("{ALL_KINDS}\ntrusts_coordinator = true"));
    fleet.start();
    let expected = simulate(&fleet, &long_analysis());
    let run = submit_with_cohort(&fleet, &long_analysis(), "min_workers = 3, rejoin_s = 0");
    await_answer(&fleet, &run, 1);
    fleet.kill_worker(0);
    let mut watch = crate::relayed::ChildGuard(fleet.watch(&run));
    let reason = fleet.await_alert(&run, "worker_missing", "worker-1");
    assert!(reason.contains("worker-1"), "{reason}");
    let report = fleet.path("report.json").display().to_string();
    let refusal = fleet.run_json(&["run", "export", &run, "--to", &report]).unwrap_err();
    assert!(refusal.contains("has not finished"), "{refusal}");

    let rows = fleet.path("sites/worker-1.csv");
    fs::write(&rows, table(0..ROWS - 20)).unwrap();
    fleet.start_worker(0);
    assert_eq!(wait_until("the failure", || watch.0.try_wait().unwrap()).code(), Some(1));
    let reason = show(&fleet, &run)["reason"].to_string();
    assert!(reason.contains("`worker-1`") && reason.contains("rows have changed"), "{reason}");

    fs::write(&rows, table(0..ROWS)).unwrap();
    fleet.run_json(&["run", "resume", &run]).unwrap();
    assert_eq!(result(&fleet, &run).unwrap(), expected);
}

#[test]
#[ignore = "slow: kills processes"]
fn a_void_round_is_repeated_with_the_same_sites_unless_the_analysis_is_private() {
    let mut fleet = wards(ALL_KINDS);
    let secret = generate_secret();
    (0..WORKERS).for_each(|index| fleet.set_secret(index, &secret));
    fleet.set_secret(2, &generate_secret());
    for file in ["worker-1.toml", "worker-3.toml"].map(|name| fleet.path(name)) {
        fs::write(&file, fs::read_to_string(&file).unwrap() + "least = 2\n").unwrap();
    }
    fleet.start();
    // Of two sites, neither is outvoted and rejected, so the round is void whichever answer arrives first.
    let private = format!("{TREES}[secure]\n[privacy]\nepsilon = 1\ndelta = 1e-5\n{}", super::policy::SCHEMA);
    let private = submit_with_cohort(&fleet, &private, "min_workers = 2, workers = ['worker-1', 'worker-3']");
    let error = result(&fleet, &private).unwrap_err();
    assert!(error.contains("round 0 is void"), "{error}");
    // If the third site answers last, it is rejected, and the round is void after three tries instead of at once.
    let exact = submit(&fleet, &format!("{GLM}[secure]\n"));
    wait_until("the void round", || (show(&fleet, &exact)["committed"] != 0).then_some(()));
    fleet.set_secret(2, &secret);
    fleet.kill_and_start(2, Duration::ZERO);
    assert_eq!(result(&fleet, &exact).unwrap(), simulate(&fleet, GLM));
    assert!(fleet.events(&exact).iter().any(|event| event["event"] == "round_void"));
}

#[test]
#[ignore = "slow: kills processes"]
fn a_masked_analysis_names_an_absent_site_and_continues_when_it_returns() {
    let mut fleet = wards(ALL_KINDS);
    fleet.share_secret();
    fleet.start();
    let run = submit_with_cohort(
        &fleet,
        &format!("{}[secure]\n", long_analysis()),
        "min_workers = 3, rejoin_s = 0",
    );
    await_answer(&fleet, &run, 1);
    fleet.kill_worker(1);
    let reason = fleet.await_alert(&run, "worker_missing", "worker-2");
    assert!(reason.contains("worker-2"), "{reason}");
    fleet.start_worker(1);
    assert_eq!(result(&fleet, &run).unwrap(), simulate(&fleet, &long_analysis()));
}

#[test]
#[ignore = "slow: kills processes"]
fn a_site_declines_a_masking_group_other_than_the_one_it_recorded() {
    let mut fleet = wards(ALL_KINDS);
    fleet.share_secret();
    fleet.start();
    let run = submit(&fleet, &format!("{}[secure]\n", long_analysis()));
    await_answer(&fleet, &run, 1);
    fleet.kill_worker(1);
    let record = fleet.path("worker-2/analyses.json");
    fs::write(&record, fs::read_to_string(&record).unwrap().replace("worker-3", "worker-4")).unwrap();
    fleet.start_worker(1);
    let error = result(&fleet, &run).unwrap_err();
    assert!(error.contains("started with the sites worker-1, worker-2, worker-4"), "{error}");
}
