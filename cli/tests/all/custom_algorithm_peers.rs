//! Tests custom algorithms in decentralised runs. Simulated and real peers must compute the same formulas,
//! and real peers need their owners' permission.

use crate::peer_fleet::{LIMIT, PeerFleet, free_addresses, starling, text};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

const RUN: &str = "
name = 'idea'
mode = 'decentralised'
rounds = 40
seed = 1
model = { kind = 'linear' }
data = { name = 'digits', partition = { kind = 'dirichlet', alpha = 0.3 } }
local = { steps = 1, batch = 16, lr = 0.05 }
evaluation = { every = 10 }
topology = { kind = 'ring', nodes = 4, weighting = 'peers', retry_ms = 300, evict_after_s = 60.0 }
";

/// Returns the run file for a custom algorithm class, or for a built-in algorithm if the name is in lower
/// case.
fn run(algorithm: &str) -> String {
    let mut table: toml::Table = RUN.parse().unwrap();
    let mut section = toml::Table::new();
    if algorithm.starts_with(char::is_uppercase) {
        let programs = include_str!("../../../crates/algorithms/tests/fixtures/own_peers.json");
        let programs: Value = serde_json::from_str(programs).unwrap();
        section.insert("kind".into(), "own".into());
        section.insert("program".into(), toml::Value::try_from(&programs[algorithm]).unwrap());
    } else {
        section.insert("kind".into(), algorithm.into());
    }
    table.insert("algorithm".into(), section.into());
    toml::to_string(&table).unwrap()
}

/// The summary of a simulation.
fn simulated(folder: &Path, algorithm: &str) -> Value {
    let file = folder.join(format!("{algorithm}.toml"));
    fs::write(&file, run(algorithm)).unwrap();
    let mut command = starling(&["simulate", text(&file), "--examples", "800", "--json", "--device", "cpu"]);
    let output = command.args(["--out", text(&folder.join(algorithm))]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The digest by which owners allow the algorithm of a run file.
fn digest(file: &Path) -> String {
    let output = starling(&["rule", "show", text(file), "--json"]).output().unwrap();
    let shown: Value = serde_json::from_slice(&output.stdout).unwrap();
    shown["digest"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow: starts real processes"]
fn custom_peer_algorithms_match_their_built_in_equivalents() {
    let folder = tempfile::tempdir().unwrap();
    let of = |algorithm: &str| simulated(folder.path(), algorithm);
    assert_eq!(of("PeerRule")["model_digest"], of("dpsgd")["model_digest"]);
    let (ours, built_in) = (of("Tracking"), of("gradient-tracking"));
    let loss = |summary: &Value| summary["consensus_loss"].as_f64().unwrap();
    assert!((loss(&ours) - loss(&built_in)).abs() < 1e-4, "{ours}\n{built_in}");
    assert!((loss(&ours) - loss(&of("dpsgd"))).abs() > 1e-3, "it changes something");
    assert_eq!(ours["bytes_up"], built_in["bytes_up"], "two vectors to each neighbour");
    assert_eq!(ours["algorithm"], "Tracking");
}

#[test]
#[ignore = "slow: starts real processes"]
fn allowed_custom_algorithms_match_on_real_and_simulated_peers() {
    let folder = tempfile::tempdir().unwrap();
    let summary = simulated(folder.path(), "Tracking");
    let allowed = format!("[rules]\nown = [\"{}\"]\n", digest(&folder.path().join("Tracking.toml")));
    // Use the same names as simulated peers.
    let names: Vec<String> = (1..=4).map(|peer| format!("worker-{peer}")).collect();
    let more = |_| allowed.clone();
    // The run file that a simulation saves does not need Python.
    let run = fs::read_to_string(folder.path().join("Tracking/run.toml")).unwrap();
    let mut fleet = PeerFleet::start_with(&run, names, free_addresses(4), None, more);
    fleet.wait(1, "the run begins", |status| status["round"].as_u64() >= Some(3));
    fleet.kill(2);
    fleet.launch(2);
    for index in 0..4 {
        fleet.wait(index, "all rounds are done", |status| status["phase"] == "finished");
    }
    let started = Instant::now();
    for peer in summary["peers"].as_array().unwrap() {
        let file = fleet.path(peer["name"].as_str().unwrap()).join("metrics.jsonl");
        let last = loop {
            let text = fs::read_to_string(&file).unwrap_or_default();
            let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            if let Some(last) = lines.find(|line| line["round"] == 39) {
                break last;
            }
            assert!(started.elapsed() < LIMIT, "{} tells of no last round", peer["name"]);
            std::thread::sleep(Duration::from_millis(200));
        };
        assert_eq!(last["model_digest"], peer["digest"], "{}", peer["name"]);
    }
}

#[test]
#[ignore = "slow: starts real processes"]
fn custom_algorithms_of_private_peers_see_only_noised_and_charged_updates() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("run.toml");
    // The noise, 500 per weight, is far larger than any training update.
    let private = "rounds = 6\nprivacy = { unit = 'client', adjacency = 'replace_one', mechanism = 'local_gaussian', \
                   clip_norm = 100.0, noise_multiplier = 5.0, delta = 1e-5, sampling = { kind = 'everyone' } }\n";
    let run = run("Halfway").replacen("rounds = 40\n", private, 1);
    fs::write(&file, &run).unwrap();
    let allowed = format!("[rules]\nown = [\"{}\"]\n", digest(&file));
    let names = (1..=4).map(|peer| format!("peer-{peer}")).collect();
    let fleet = PeerFleet::start_with(&run, names, free_addresses(4), None, |_| allowed.clone());
    for index in 0..4 {
        fleet.wait(index, "all rounds are done", |status| status["phase"] == "finished");
        assert!(fleet.model(index).iter().any(|weight| weight.abs() > 100.0));
        let home = fleet.path(&fleet.names[index]);
        let show = ["privacy", "ledger", "show", "digits", "--json", "--state-dir", text(&home)];
        let ledger: Value = serde_json::from_slice(&starling(&show).output().unwrap().stdout).unwrap();
        assert_eq!(ledger["releases"], 6, "{ledger}");
    }
}

#[test]
fn a_peer_refuses_what_its_owner_has_not_allowed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("run.toml");
    fs::write(&file, run("Halfway")).unwrap();
    let config = format!("name = 'p'\nrun = '{}'\nidentity = 'p.pem'\nlisten = '127.0.0.1:0'\n", text(&file));
    let peer = folder.path().join("peer.toml");
    fs::write(&peer, config).unwrap();
    let output = starling(&["peer", "--config", text(&peer)]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && stderr.contains("runs no custom algorithms"), "{stderr}");
    assert!(stderr.contains(&format!("algorithm allow {}", digest(&file))), "{stderr}");
}

#[test]
fn unsupported_settings_for_custom_peer_algorithms_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("run.toml");
    for (algorithm, from, to, want) in [
        ("Tracking", "kind = \"ring\"", "kind = \"directed-ring\"", "`Tracking` needs symmetric ones"),
        ("Tracking", "lr = 0.05", "lr = 0.05\noptimizer = { kind = \"adam\" }", "gradients from plain steps"),
        ("Halfway", "\"peers\"", "\"examples\"", "mean of the peers"),
        ("Halfway", "kind = \"own\"", "kind = \"own\"\ntrsut = 0.5", "did you mean `trust`"),
        ("Halfway", "mode = \"decentralised\"", "mode = \"federated\"", "topologies belong"),
    ] {
        let text_of_run = run(algorithm);
        assert!(text_of_run.contains(from), "{from}: {text_of_run}");
        fs::write(&file, text_of_run.replacen(from, to, 1)).unwrap();
        let output = starling(&["simulate", text(&file), "--examples", "800"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && stderr.contains(want), "{to}: {stderr}");
    }
}
