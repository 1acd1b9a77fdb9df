//! Tests `starling run check`, and compares its predictions with real and simulated runs.

use crate::tables::{german, pandas, patients, reversed, starling, with_tables};
use serde_json::Value;
use std::{fs, path::Path, process::Command};

const LINEAR: &str = "name = 'r'\nrounds = 3\nmodel.kind = 'linear'\n";
const IID: &str = "data.partition.kind = 'iid'\n";
const PEERS: &str =
    "mode = 'decentralised'\nalgorithm.kind = 'sgp'\ntopology = { kind = 'ring', nodes = 4 }\n";
const WARD: &str = "[data]\nname = 'ward'\n[data.schema]\nversion = 1\nkind = 'table'\n\
    label = { name = 'diagnosis', kind = 'category', values = ['benign', 'malignant'] }\n\
    columns = [{ name = 'crp', kind = 'number', range = [0, 50] }, { name = 'age', kind = 'number', range = [20, 90] }]\n";
const CENTRAL: &str = "cohort.population = 4\n[privacy]\nunit = 'client'\nadjacency = 'zero_out'\nclip_norm = 1.0\n\
    delta = 1e-5\nnoise_multiplier = 2.0\n";
const DISCRETE: &str = "mechanism = 'central_discrete_gaussian'\nsampling.kind = 'everyone'\n";

/// Saves `text` as `run.toml` and checks it. Returns the exit code, and the output or the error.
fn check(folder: &Path, text: &str, flags: &str) -> (i32, String) {
    fs::write(folder.join("run.toml"), text).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    let done = command
        .current_dir(folder)
        .args(["run", "check", "run.toml"])
        .args(flags.split_whitespace())
        .output()
        .unwrap();
    let shown = if done.status.success() { done.stdout } else { done.stderr };
    (done.status.code().unwrap(), String::from_utf8(shown).unwrap())
}

fn report(folder: &Path, text: &str, flags: &str) -> Value {
    let (code, shown) = check(folder, text, &format!("--json {flags}"));
    assert_eq!(code, 0, "{shown}");
    serde_json::from_str(&shown).unwrap()
}

fn total(metrics: &[Value], field: &str) -> u64 {
    metrics.iter().map(|line| line[field].as_u64().unwrap()).sum()
}

#[test]
#[ignore = "slow: starts real processes"]
fn the_epsilon_and_traffic_of_three_workers_with_dp_sgd_int8_and_a_median_are_predicted() {
    let rows = patients(0, 600);
    let mut fleet = with_tables([german(&rows[..60]), pandas(&rows[60..200]), reversed(&rows[200..])]);
    let folder = fleet.folder.path().to_owned();
    let run_file = |noise: &str| {
        format!(
            "{LINEAR}local = {{ steps = 4, lr = 1.0 }}\ncohort = {{ min_workers = 3, min_updates = 3 }}\n\
             compression.kind = 'int8'\ncombiner.kind = 'median'\n{WARD}[privacy]\nunit = 'record'\nmechanism = 'dp_sgd'\n\
             adjacency = 'zero_out'\ndelta = 1e-5\nclip_norm = 1.0\nsampling = {{ kind = 'poisson', rate = 0.25 }}\n{noise}\n"
        )
    };
    fleet.start();
    let (file, ledger) = (folder.join("run.toml"), folder.join("ledger.jsonl"));
    let submit = || fleet.run_json(&["run", "submit", file.to_str().unwrap()]);
    // The second run adds to the ledger of the first.
    for (noise, flags) in [("epsilon = 3.0", ""), ("noise_multiplier = 1.5", "--ledger ledger.jsonl")] {
        let predicted = report(&folder, &run_file(noise), flags);
        let run = submit().unwrap()[0]["id"].as_str().unwrap().to_owned();
        fleet.events(&run);
        let metrics = fleet.metrics(&run);
        assert!(metrics.len() == 3 && metrics[2]["epsilon"].as_f64().unwrap() > 2.9, "{metrics:?}");
        assert_eq!(predicted["privacy"]["epsilon"], metrics[2]["epsilon"]);
        let traffic = &predicted["traffic"];
        assert_eq!(traffic["accuracy"], "exact");
        assert_eq!(traffic["total_upload"], total(&metrics, "bytes_up"));
        assert_eq!(traffic["total_download"], total(&metrics, "bytes_down"));
        assert!(traffic["upload"].as_u64() < traffic["download"].as_u64(), "{traffic}");
        fleet
            .run_json(&["privacy", "ledger", "export", "ward", "--force", "--to", ledger.to_str().unwrap()])
            .unwrap();
    }

    let (code, refusal) =
        check(&folder, &run_file("epsilon = 8.0").replace("'ward'", "'lab'"), "--ledger ledger.jsonl");
    assert!(code == 64 && refusal.contains("--ledger is for the data set"), "{refusal}");

    // This budget would be exhausted before the last round.
    let (code, refusal) = check(&folder, &run_file("epsilon = 8.0"), "--ledger ledger.jsonl");
    assert!(code == 64 && refusal.contains("at most"), "{refusal}");
    assert_eq!(refusal.trim(), submit().unwrap_err().replace(file.to_str().unwrap(), "run.toml").trim());
}

#[test]
#[ignore = "slow: runs seven simulations"]
fn predictions_equal_the_metrics_of_a_simulation() {
    for keys in [
        "algorithm.kind = 'scaffold'\ndownload.kind = 'int8'",
        "compression = { kind = 'low-rank', rank = 2 }",
        "cohort.size = 2",
        "[secure]",
        PEERS,
        &format!("{CENTRAL}{DISCRETE}"),
        &format!(
            "cohort.size = 1\n{CENTRAL}mechanism = 'dp_ftrl'\nparticipation.most = 1\nstrategy.kind = 'tree'"
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let predicted = report(
            folder.path(),
            &format!("{LINEAR}data.name = 'digits'\n{IID}simulation.clients = 4\n{keys}"),
            "",
        );
        starling(folder.path(), &["simulate", "run.toml", "--examples", "80", "--out", "out"]).unwrap();
        let metrics = fs::read_to_string(folder.path().join("out/metrics.jsonl")).unwrap();
        let metrics: Vec<Value> = metrics.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(predicted["privacy"]["epsilon"], metrics[2]["epsilon"], "{keys}");
        assert_eq!(predicted["traffic"]["total_upload"], total(&metrics, "bytes_up"), "{keys}");
        // Simulated peers count each message once, as an upload.
        if keys != PEERS {
            assert_eq!(predicted["traffic"]["total_download"], total(&metrics, "bytes_down"), "{keys}");
        }
    }
}

#[test]
fn a_figure_that_cannot_be_known_is_left_out_and_its_flag_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("ward.csv"), pandas(&patients(0, 60))).unwrap();
    let table = format!("{LINEAR}data.name = 'ward'\n{IID}");
    fs::write(folder.join("run.toml"), &table).unwrap();
    starling(folder, &["simulate", "run.toml", "--clients", "2", "--data", "ward.csv", "--out", "out"])
        .unwrap();
    let custom = table.replace("'linear'", "'external'\nmodel.name = 'net'");
    for (text, flag, value) in [
        (&table, "--data", "ward.csv"),
        (&table, "--weights", "out/model.safetensors"),
        (&custom, "--weights", "out/model.safetensors"),
        (&format!("{custom}{CENTRAL}{DISCRETE}"), "--parameters", "10"),
        (&include_str!("../../../deploy/samples/run-pretrained.toml").to_owned(), "--parameters", "10"),
    ] {
        let partial = report(folder, text, "");
        assert!(partial["traffic"].is_null() && partial["privacy"].is_null(), "{partial}");
        assert!(partial["missing"][0].as_str().unwrap().contains(flag), "{partial}");
        let complete = report(folder, text, &format!("{flag} {value}"));
        assert!(complete["traffic"]["upload"] == 40 && complete["missing"][0].is_null(), "{complete}");
        assert!(!complete["warnings"].to_string().contains("model."), "{complete}");
        assert_eq!(complete["is_private"], complete["privacy"].is_object());
    }
}

#[test]
fn each_kind_of_run_is_described() {
    let folder = tempfile::tempdir().unwrap();
    let analysis = "name = 'r'\nanalysis.kind = 'describe'\n";
    let evaluation = LINEAR.replace('3', "1") + "evaluation = { only = true, federated = true }\n";
    for (text, expected) in [
        (
            format!("{LINEAR}data.name = 'ward'"),
            ["training run for a coordinator", "Statistics, without noise", "aggregate"],
        ),
        (
            format!("{LINEAR}{PEERS}{WARD}"),
            ["gossip run for a peer", "to its neighbours", "4 sites in 3 rounds"],
        ),
        (format!("{analysis}data.name = 'ward'"), ["analysis run", "Counts and sums", "Add [data.schema]"]),
        (
            format!("{analysis}privacy = {{ epsilon = 2.0, delta = 1e-5 }}\n{WARD}"),
            ["adds noise", "noise multiplier", "at most"],
        ),
        (format!("{evaluation}{WARD}"), ["evaluation run", "Scores on", "0 B up"]),
        (
            format!(
                "{LINEAR}simulation = {{ clients = 2, seeds = [4, 5] }}\n{WARD}[data.partition]\nkind = 'iid'"
            ),
            ["simulator", "(seed=4)", "(seed=5)"],
        ),
    ] {
        let (code, shown) = check(folder.path(), &text, "");
        assert!(code == 0 && expected.iter().all(|part| shown.contains(part)), "{expected:?}: {shown}");
    }
}

#[test]
fn an_unused_key_is_a_warning_with_its_line() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{LINEAR}{PEERS}[cohort]\nsize = 2\n{WARD}");
    let warning = &report(folder.path(), &text, "")["warnings"][0];
    assert!(warning["key"] == "cohort.size" && warning["line"] == 8, "{warning}");
    assert_eq!(check(folder.path(), &text, "--strict").0, 64);
    assert_eq!(check(folder.path(), &format!("{LINEAR}{WARD}"), "--strict").0, 0);
}

#[test]
fn a_refusal_names_its_cause_and_sets_the_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let private = format!("{CENTRAL}{DISCRETE}");
    for (keys, flags, expected_code, cause) in [
        ("local.epoch = 2", "", 64, "line 4"),
        ("attack = { kind = 'alie', fraction = 0.2 }", "", 64, "line 4: attack"),
        ("personal.tensors = ['nothing']", "", 64, "line 4: personal"),
        ("", "--target simulator --clients 2", 64, "data.partition: missing"),
        ("", "--target peer", 64, "mode"),
        (&private, "--target relay", 64, "relay"),
        ("[secure]", "--workers 1", 64, "at least 3 workers"),
        (PEERS, "--workers 5", 64, "topology.nodes"),
        ("", "--parameters 7", 64, "has 6 parameters"),
        ("", "--data absent.csv", 66, "absent.csv"),
        (&private, "--ledger run.toml", 65, "run.toml"),
    ] {
        let (code, shown) = check(folder.path(), &format!("{LINEAR}{keys}\n{WARD}"), flags);
        assert!(code == expected_code && shown.contains(cause), "{keys} {flags}: {code} {shown}");
    }
}

#[test]
fn the_check_counts_masked_evaluations() {
    let folder = tempfile::tempdir().unwrap();
    let predict = |keys: &str| {
        let run = format!("{LINEAR}{keys}\n{WARD}");
        report(folder.path(), &run, "--workers 4")["traffic"]["evaluation"].clone()
    };
    let found = predict("evaluation = { federated = true, details = true, every = 2 }\nsecure = {}");
    let upload = found["upload"].as_u64().unwrap();
    assert!((33_000..50_000).contains(&upload), "{found}");
    assert_eq!((&found["count"], &found["total_upload"]), (&2.into(), &(8 * upload).into()));
    let without_details = predict("evaluation.details = false\nsecure = {}");
    assert!(without_details["upload"].as_u64().unwrap() < 1_000, "{without_details}");
    assert!(
        predict("evaluation.federated = true").is_null()
            && predict("evaluation.federated = false\nsecure = {}").is_null()
    );
}

#[test]
fn the_check_counts_the_sites_that_the_run_would_use() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::create_dir(folder.join("sites")).unwrap();
    for (site, rows) in patients(0, 180).chunks(60).enumerate() {
        fs::write(folder.join(format!("sites/{site}.csv")), pandas(rows)).unwrap();
    }
    let natural = "[data.partition]\nkind = 'natural'";
    for (keys, flags, expected) in [
        (natural, "--target simulator --data sites", 3),
        ("[secure]\n[cohort]\nfraction = 0.3", "--workers 3", 3),
        ("[secure]", "--workers 5 --strict", 5),
        ("[async]\nkind = 'fedbuff'", "--workers 3", 3),
        ("", "--workers 5000", 4096),
    ] {
        assert_eq!(
            report(folder, &format!("{LINEAR}{WARD}{keys}"), flags)["traffic"]["participants"],
            expected,
            "{keys}"
        );
    }
    for (keys, flags, cause) in [
        (format!("{WARD}{natural}"), "--target simulator --data sites --clients 5", "only 3 keys"),
        (
            format!("{CENTRAL}{DISCRETE}{WARD}{natural}"),
            "--target simulator --data sites",
            "cohort.population",
        ),
        (format!("data.name = 'ward'\n{CENTRAL}{DISCRETE}"), "--data sites", "data.schema"),
        ("data = { name = 'ward', augment = true }".to_owned(), "--data sites --strict", "--strict"),
        (format!("simulation.clients = 2\n{WARD}"), "--target coordinator", "only for `starling simulate`"),
    ] {
        let (code, shown) = check(folder, &format!("{LINEAR}{keys}"), flags);
        assert!(code == 64 && shown.contains(cause), "{flags}: {shown}");
    }
}
