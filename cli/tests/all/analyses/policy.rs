//! Tests the disclosure rules and privacy budgets with which site owners restrict analyses.

use super::{
    ALL_KINDS, DESCRIBE, GLM, ROWS, TREES, analyse, configure, result, simulate, starling, stdout,
    submit_with_cohort, table, wards,
};
use crate::fleet::{ProcessFleet, generate_secret, wait_until};
use serde_json::Value;
use std::{fs, time::Duration};

pub(super) const SCHEMA: &str = "[data.schema]\nversion = 1\nkind = 'table'\ncolumns = [\n\
    { name = 'age', kind = 'number', range = [0, 100] }, { name = 'crp', kind = 'number', range = [0, 50] },\n\
    { name = 'station', kind = 'category', values = ['east', 'north', 'west'] }, { name = 'ill', kind = 'yes-no' }]\n";

fn assert_fails(fleet: &ProcessFleet, analysis: &str, problem: &str) {
    let error = analyse(fleet, analysis).unwrap_err();
    assert!(error.contains(problem), "{error}");
    let for_training = ["--from", "dp_sgd", "`local.", "smaller model"];
    assert!(!for_training.iter().any(|advice| error.contains(advice)), "{error}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_site_declines_what_its_policy_does_not_allow() {
    let mut fleet = wards(ALL_KINDS);
    configure(&fleet, 1, "analyses = ['describe', 'glm']\nmin_records = 6");
    fleet.start();
    let glm = format!("{GLM}min_count = 6\n");
    assert_fails(
        &fleet,
        super::COX,
        "site `worker-2` declined, and an analysis needs all of its sites: this site does not allow `cox`",
    );
    assert_fails(&fleet, GLM, "requires at least 6");
    assert_fails(&fleet, &format!("{DESCRIBE}min_count = 6\n"), "add [secure]");
    assert_fails(&fleet, &glm.replace("'crp'", "'secret'"), "`exclude` does not allow");
    assert_fails(&fleet, &glm.replace("'crp'", "'height'"), "has no column `height`");
    let record = fs::read_to_string(fleet.path("worker-2/disclosures.jsonl")).unwrap_or_default();
    assert!(!record.contains("\"answer\""), "{record}");

    // The workers read their tables anew for each analysis.
    let rows = fleet.path("sites/worker-1.csv");
    fs::write(&rows, table(0..12)).unwrap();
    assert_fails(&fleet, &glm, "site `worker-1` declined");
    fs::write(&rows, table(0..ROWS)).unwrap();
    let before = analyse(&fleet, &glm).unwrap();
    fs::write(&rows, table(2..ROWS)).unwrap();
    fleet.kill_and_start(0, Duration::ZERO);
    assert_fails(&fleet, &glm, "fewer than 5 of this site's rows have changed");
    fs::write(&rows, table(9..ROWS)).unwrap();
    assert_ne!(analyse(&fleet, &glm).unwrap(), before);
}

#[test]
#[ignore = "slow: starts real processes"]
fn private_analyses_are_noised_and_charged_until_the_budget_is_spent() {
    let mut fleet = wards(&format!("{ALL_KINDS}\n[budgets]\nward = {{ epsilon = 3.0, delta = 1e-5 }}"));
    // A cell that cannot be read must not make a private analysis fail.
    fs::write(fleet.path("sites/worker-1.csv"), table(0..ROWS) + "old,1.5,south,3,0,1\n").unwrap();
    fleet.share_secret();
    fleet.start();
    let private = |noise: u32| format!("[privacy]\nnoise_multiplier = {noise}\ndelta = 1e-5\n{SCHEMA}");
    assert_fails(&fleet, &format!("{TREES}[secure]\n{SCHEMA}"), "privacy budget");
    let describe = format!("{DESCRIBE}{}", private(8));
    assert_ne!(analyse(&fleet, &describe).unwrap(), analyse(&fleet, &describe).unwrap());
    let trees = format!("{TREES}[secure]\n{}", private(8));
    let federated = analyse(&fleet, &trees).unwrap();
    fs::write(fleet.path("sites/worker-1.csv"), table(0..ROWS)).unwrap();
    for report in [federated, simulate(&fleet, &trees)] {
        // The result states the cost of its own four releases for the survey and three for the trees, whatever the ledger held before.
        let notes = report["notes"].to_string();
        assert!(notes.contains("ε = 1.26") && notes.contains("δ = 1e-5"), "{notes}");
    }
    assert_fails(&fleet, &format!("{TREES}{}", private(2)), "budget");

    let releases = |ledger: &str| ledger.lines().filter(|line| line.contains("\"released\"")).count();
    assert_eq!(releases(&fs::read_to_string(fleet.path("worker-1/ledger/ward.jsonl")).unwrap()), 2 + 7);
    let export = ["privacy", "ledger", "export", "ward", "--to", "ward.jsonl", "--coordinator", &fleet.url()];
    stdout(starling(&fleet, &export));
    assert_eq!(releases(&fs::read_to_string(fleet.path("ward.jsonl")).unwrap()), 2 + 7);
    let history = stdout(starling(&fleet, &["worker", "history", "--json", "--config", "worker-1.toml"]));
    let history: Vec<Value> = history.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(history.len() == 9 && history.iter().all(|line| line["kind"] == "answer"), "{history:?}");
    let spent: Vec<f64> = history.iter().map(|line| line["epsilon"].as_f64().unwrap()).collect();
    // Nine Gaussian releases at multiplier 8 equal one at 8 / 3, whose ε at this δ is 1.45.
    assert!(spent.is_sorted_by(|a, b| a < b) && (1.4..1.5).contains(&spent[8]), "{spent:?}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn two_sites_need_their_owners_consent_and_the_result_names_a_site_that_is_shut_out() {
    let mut fleet = wards(ALL_KINDS);
    let secret = generate_secret();
    (0..2).for_each(|index| fleet.set_secret(index, &secret));
    fleet.start();
    wait_until("the site without the secret", || fleet.is_connected(2).then_some(()));
    let analyse = |fleet: &ProcessFleet, schema: &str| {
        result(
            fleet,
            &submit_with_cohort(
                fleet,
                &format!("{GLM}[secure]\n{schema}"),
                "min_workers = 2, require_all = false",
            ),
        )
    };
    for schema in ["", SCHEMA] {
        let error = analyse(&fleet, schema).unwrap_err();
        assert!(error.contains("2 sites are too few"), "{error}");
    }
    for (index, file) in ["worker-1.toml", "worker-2.toml"].map(|name| fleet.path(name)).iter().enumerate() {
        fs::write(file, fs::read_to_string(file).unwrap() + "least = 2\n").unwrap();
        fleet.kill_and_start(index, Duration::ZERO);
    }
    let notes = analyse(&fleet, "").unwrap()["notes"].to_string();
    assert!(notes.contains("Site worker-3 is not included: the run uses secure aggregation"), "{notes}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_table_above_the_memory_limit_is_neither_described_nor_analysed() {
    let mut fleet = wards(&format!("{ALL_KINDS}\nmemory = '1 MB'"));
    let rows = fleet.path("sites/worker-1.csv");
    fs::write(&rows, table(0..20_000)).unwrap();
    fleet.start();
    for schema in ["", SCHEMA] {
        assert_fails(&fleet, &format!("{GLM}{schema}"), "on data set `ward`, but `policy.memory` allows");
    }
    let record = fs::read_to_string(fleet.path("worker-1/disclosures.jsonl")).unwrap_or_default();
    assert!(!record.contains("\"statistics\"") && !record.contains("\"answer\""), "{record}");
    fs::write(&rows, table(0..ROWS)).unwrap();
    analyse(&fleet, GLM).unwrap();
}
