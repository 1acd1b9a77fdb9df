//! Tests secure aggregation between one direct worker and workers behind a relay.

use super::{ChildGuard, Region, region::move_to_region, starling};
use crate::{
    fleet::{ProcessFleet, WORKERS, wait_until},
    masked::{PHASES, await_phase},
};
use serde_json::Value;
use std::fs;

const SCAFFOLD: &str = "algorithm.kind = 'scaffold'\n";
const MASKED: &str = "algorithm.kind = 'scaffold'\n[secure]\n";

fn fleet_with_secret(tls: bool) -> ProcessFleet {
    let fleet = ProcessFleet::new(tls);
    fleet.share_secret();
    fleet
}

/// Waits until a run has finished without a void round, and returns its models' digests.
fn finish(fleet: &ProcessFleet, run: &str) -> Vec<String> {
    let events = fleet.events(run);
    assert!(events.iter().all(|event| event["event"] != "round_void"), "{events:?}");
    fleet.digests(run)
}

/// Submits a linear model with these further keys, and returns the coordinator's reply.
fn submit(fleet: &ProcessFleet, keys: &str) -> Value {
    try_submit(fleet, keys).unwrap().remove(0)
}

fn try_submit(fleet: &ProcessFleet, keys: &str) -> Result<Vec<Value>, String> {
    let file = fleet.path("run.toml");
    let text =
        "name = 'linear'\nmodel.kind = 'linear'\ndata.name = 'digits'\nlocal = { steps = 3, lr = 0.1 }\n";
    fs::write(&file, format!("{text}{keys}")).unwrap();
    fleet.run_json(&["run", "submit", file.to_str().unwrap()])
}

fn id(reply: &Value) -> &str {
    reply["id"].as_str().unwrap()
}

fn participants(fleet: &ProcessFleet, run: &str) -> Vec<u64> {
    fleet.metrics(run).iter().map(|round| round["participants"].as_u64().unwrap()).collect()
}

#[test]
#[ignore = "slow: starts real processes"]
fn relayed_workers_train_the_same_models_as_direct_workers() {
    let train = |fleet: &ProcessFleet| {
        let narrow = "[secure]\nbits = 32\nrange = 4.0\nweight = 600\n";
        let sparse = "compression = { kind = 'random-k', ratio = 0.5 }\ndownload.kind = 'int8'\n[secure]\n";
        [MASKED, narrow, sparse].map(|keys| finish(fleet, &fleet.submit_with(3, 20, keys)))
    };
    // Training is seeded with a worker's name, so the direct workers need the same names.
    let mut direct = fleet_with_secret(false);
    (1..WORKERS).for_each(|index| move_to_region(&direct, index, &direct.url()));
    direct.start();
    let mut relayed = fleet_with_secret(true);
    let _region = Region::start(&mut relayed);
    assert_eq!(train(&relayed), train(&direct));
}

#[test]
#[ignore = "slow: kills processes"]
fn killing_the_relay_in_each_phase_does_not_change_the_models() {
    const ROUNDS: u64 = 30;
    let mut fleet = fleet_with_secret(true);
    let mut region = Region::start(&mut fleet);
    let expected = finish(&fleet, &fleet.submit_with(ROUNDS, 20, SCAFFOLD));
    let run = fleet.submit_with(ROUNDS, 20, MASKED);
    let _watch = ChildGuard(fleet.watch(&run));
    for phase in 0..PHASES.len() {
        await_phase(&fleet, phase);
        region.restart_relay(&fleet);
    }
    assert_eq!(finish(&fleet, &run), expected);
}

#[test]
#[ignore = "slow: starts real processes"]
fn noise_from_workers_is_relayed_under_masks_and_central_noise_is_refused() {
    let sum = "cohort.population = 3\n[privacy]\nunit = 'client'\nsampling.kind = 'everyone'";
    for (mechanism, keys, bits) in [
        ("skellam", &*format!("{sum}\nleast_shares = 2"), 32),
        ("central_gaussian", sum, 64),
        ("local_gaussian", "[privacy]\nunit = 'client'\nsampling.kind = 'everyone'", 64),
        ("dp_sgd", "[privacy]\nunit = 'record'\nsampling = { kind = 'poisson', rate = 0.2 }", 64),
    ] {
        // Guarantees of different kinds cannot share a ledger.
        let mut fleet = fleet_with_secret(false);
        let _region = Region::start(&mut fleet);
        let adjacency = if mechanism == "local_gaussian" { "replace_one" } else { "zero_out" };
        let keys = format!(
            "rounds = 2\nsecure.bits = {bits}\ncohort.min_workers = 3\ncohort.min_updates = 3\n{keys}\n\
             mechanism = '{mechanism}'\nadjacency = '{adjacency}'\nclip_norm = 1.0\ndelta = 1e-5\nnoise_multiplier = 1.5\n"
        );
        if mechanism == "central_gaussian" {
            let refusal = try_submit(&fleet, &format!("cohort.workers = ['north.*']\n{keys}")).unwrap_err();
            assert!(refusal.contains("a relay would see the updates or their sum"), "{refusal}");
            continue;
        }
        let reply = submit(&fleet, &keys);
        let digests = finish(&fleet, id(&reply));
        assert_ne!(digests[0], digests[1], "{mechanism}");
    }
}

/// Starts a federation with a fourth worker behind the relay, whose configuration ends with `extra`.
fn with_fourth_worker(extra: &str) -> (ProcessFleet, Region) {
    let mut fleet = fleet_with_secret(false);
    let config = fs::read_to_string(fleet.path("worker-3.toml")).unwrap().replace("worker-3", "worker-4");
    fs::write(fleet.path("worker-4.toml"), config + extra).unwrap();
    let mut region = Region::start(&mut fleet);
    region.add_worker(&fleet, WORKERS);
    (fleet, region)
}

const THREE_OF_FOUR: &str = "cohort = { min_workers = 4, min_updates = 3, rejoin_s = 1 }\n";

#[test]
#[ignore = "slow: starts real processes"]
fn the_masks_of_a_site_that_declines_are_removed_exactly() {
    let (fleet, _region) = with_fourth_worker("[policy]\nmin_records = 1000\n");
    let [plain, masked] =
        [SCAFFOLD, MASKED].map(|keys| submit(&fleet, &format!("rounds = 2\n{THREE_OF_FOUR}{keys}")));
    assert_eq!(finish(&fleet, id(&masked)), finish(&fleet, id(&plain)));
    assert_eq!(participants(&fleet, id(&masked)), [3, 3]);
}

#[test]
#[ignore = "slow: kills processes"]
fn a_site_joins_after_approval_and_the_run_survives_its_crash() {
    let (fleet, mut region) = with_fourth_worker("[policy]\nruns = 'approved'\n");
    let run = submit(&fleet, &format!("rounds = 60\n{THREE_OF_FOUR}[secure]\n"));
    let _watch = ChildGuard(fleet.watch(id(&run)));
    let as_owner = |args: [&str; 2]| {
        starling(&["worker", args[0], args[1], "--config", "worker-4.toml"], fleet.folder.path()).stdout
    };
    wait_until("the site's state directory", || fleet.path("worker-4").exists().then_some(()));
    let request: Value =
        wait_until("the request", || serde_json::from_slice(&as_owner(["pending", "--json"])).ok());
    assert!(fleet.metrics(id(&run)).is_empty());
    as_owner(["approve", id(&request)]);
    wait_until("a commit", || fleet.watched().into_iter().find(|event| event["event"] == "round_committed"));
    drop(region.workers.pop());
    finish(&fleet, id(&run));
    let mut counts = participants(&fleet, id(&run));
    counts.dedup();
    assert_eq!(counts, [4, 3]);
    let disclosures = fs::read_to_string(fleet.path("worker-4/disclosures.jsonl")).unwrap();
    assert!(disclosures.contains(r#""masked":true"#) && !disclosures.contains(r#""masked":false"#));
}

#[test]
#[ignore = "slow: kills processes"]
fn a_relay_stops_summing_when_a_new_coordinator_reuses_a_run_id_with_masks() {
    let mut fleet = fleet_with_secret(false);
    let _region = Region::start(&mut fleet);
    let run = fleet.submit_with(2, 5, "");
    let expected = finish(&fleet, &run);
    fleet.kill_coordinator();
    fs::remove_dir_all(fleet.path("coordinator")).unwrap();
    fleet.start_coordinator();
    assert_eq!(fleet.submit_with(2, 5, "[secure]\n"), run);
    wait_until("both rounds", || (fleet.metrics(&run).len() == 2).then_some(()));
    assert_eq!(finish(&fleet, &run), expected);
}
