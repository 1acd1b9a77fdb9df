//! Tests custom algorithms. A real federation must match the simulation bit for bit, and workers run only
//! what their owners allow.

use algorithms::custom::AlgorithmProgram;
use data::Split;
use proto::{digest::Digest, v1::RunState};
use simulation::training::{self, SimulationSetup, StopSignal};
use site::config::custom_algorithms::{AlgorithmPolicy, AllowedCustomAlgorithms};
use spec::RunSpec;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    model_host::digits,
};
use std::time::Duration;
use tokio::time::sleep;

const CLIENTS: usize = 3;

fn program(name: &str) -> serde_json::Value {
    let programs = include_str!("../../../crates/algorithms/tests/fixtures/own.json");
    serde_json::from_str::<serde_json::Value>(programs).expect("programs")[name].clone()
}

/// Returns a run file for a custom algorithm, or for a built-in one if the name is in lower case.
fn spec(rule: &str, rest: &str) -> String {
    let text = format!(
        "name='{rule}'\nrounds=4\nseed=5\n[model]\nkind='mlp'\nhidden=[16]\n[data]\nname='digits'\n\
         partition={{kind='dirichlet',alpha=1.0}}\n[local]\nbatch=20\nlr=0.05\n[cohort]\nsize=2\n\
         min_workers={CLIENTS}\n{rest}"
    );
    let mut table: toml::Table = text.parse().expect("TOML");
    let mut algorithm = toml::Table::new();
    if rule.starts_with(char::is_uppercase) {
        algorithm.insert("kind".into(), "own".into());
        algorithm.insert("program".into(), toml::Value::try_from(program(rule)).expect("a program"));
    } else {
        algorithm.insert("kind".into(), rule.into());
    }
    table.insert("algorithm".into(), algorithm.into());
    toml::to_string(&table).expect("a run file")
}

fn simulated(spec: &str) -> Vec<Digest> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let setup = SimulationSetup {
        spec: RunSpec::from_toml(spec).expect("a run file"),
        clients: CLIENTS,
        train: digits().load(Split::Train, 80).expect("digits are drawn"),
        test: None,
        threads: 2,
        folder: folder.path().to_owned(),
        placement: engine::cuda::Placement::default(),
        checkpoint: Duration::from_secs(5),
        memory: 1 << 30,
        reproducible_noise: true,
        stop: StopSignal::default(),
        own: None,
        answers: None,
    };
    let outcome = training::run(&setup, &mut |_| ()).expect("it comes to its end");
    outcome.lines.iter().map(|line| line.metrics.model_digest).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_federation_matches_the_simulation_exactly() {
    let compressed = "[compression]\nkind='int8'\n";
    let texts = [
        spec("Momentum", ""),
        spec("Scaffold", compressed),
        spec("Leash", "[combiner]\nkind='mean'\n"),
        spec("SparseMoves", ""),
        spec("LocalAdam", ""),
        spec("Everything", ""),
        spec("Leash", "min_updates=2\n[combiner]\nkind='median'\n"),
    ];
    let mut federation = TestFederation::start().await;
    let mut runs = Vec::new();
    for text in &texts {
        runs.push(federation.operator.submit(text).await);
    }
    for index in 0..CLIENTS {
        let trainer = TrainerKind::Engine { share: (index, CLIENTS), threads: 1 };
        federation.add(&training::client_name(index), trainer);
    }
    for (text, run) in texts.iter().zip(&runs) {
        federation.operator.wait_until_finished(run).await;
        assert_eq!(federation.operator.digests(run).await, simulated(text), "{run}");
    }
    assert_eq!(simulated(&texts[0]), simulated(&spec("fedavgm", "")), "the same rule in Rust");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_worker_runs_what_its_owner_has_allowed() {
    let text = spec("Leash", "").replace("\nsize = 2\n", "\n").replace("min_workers = 3", "min_workers = 1");
    let allowed = site::config::custom_algorithms::digest(
        &AlgorithmProgram::read(&program("Leash")).expect("a program"),
    );
    for (own, state) in [
        (AllowedCustomAlgorithms::default(), RunState::Failed),
        (AllowedCustomAlgorithms::Listed(vec![Digest::hash(b"another")]), RunState::Failed),
        (AllowedCustomAlgorithms::Listed(vec![allowed]), RunState::Finished),
    ] {
        let mut federation = TestFederation::start().await;
        let run = federation.operator.submit(&text).await;
        let mut config = site::Config::new("site".parse().expect("a name"));
        config.policy = site::config::policy::SitePolicy::for_demo();
        config.coordinator = format!("http://{}", federation.coordinator.address);
        config.state_dir = federation.workers_dir().join("site");
        config.datasets.insert("digits".to_owned(), digits());
        config.rules = AlgorithmPolicy { own };
        config.share = Some(site::DataShard { index: 0, of: 1 });
        let worker = tokio::spawn(worker::run_with_engine(config, std::future::pending()));
        let ended = |state| matches!(state, RunState::Failed | RunState::Finished);
        while !ended(federation.operator.state(&run).await) {
            assert!(!worker.is_finished(), "the worker ended");
            sleep(Duration::from_millis(20)).await;
        }
        let summary = federation.operator.show(&run).await.summary.expect("a summary");
        assert_eq!((summary.state(), summary.algorithm.as_str()), (state, "Leash"));
        if state == RunState::Failed {
            for command in [
                format!("starling algorithm show --run {run}"),
                format!("starling algorithm allow {allowed}"),
            ] {
                assert!(summary.reason.contains(&command), "{}", summary.reason);
            }
        }
        worker.abort();
    }
}

#[test]
fn fedasync_refuses_a_custom_algorithm_that_averages_over_steps() {
    let text = spec("SparseMoves", "[async]\nkind='fedasync'\n").replace("\nsize = 2\n", "\n");
    let mut run = RunSpec::from_toml(&text).expect("its server moves by the change alone");
    run.algorithm.params["program"]["folds"][0]["over"] = "steps".into();
    let error = RunSpec::from_json(&run.to_json()).unwrap_err().to_string();
    assert!(error.contains("`fedasync` mixes in one model"), "{error}");
}

const NOISE: &str = "population=3\n[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\n\
                     clip_norm=0.5\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.9}\n";

#[test]
fn noise_and_compression_affect_formulas_and_rust_algorithms_alike() {
    for rest in [NOISE, "[compression]\nkind='int8'\n", "min_updates=3\n[combiner]\nkind='median'\n"] {
        let [own, built_in] =
            ["Momentum", "fedavgm"].map(|rule| spec(rule, rest).replace("\nsize = 2\n", "\n"));
        assert_eq!(simulated(&own), simulated(&built_in), "{rest}");
    }
}

#[test]
#[ignore = "slow: runs a federation"]
fn every_rule_runs_with_noise_and_with_the_median_or_is_refused() {
    for rest in [NOISE, "min_updates=3\n[combiner]\nkind='median'\n"] {
        let plain = simulated(&spec("fedavg", rest).replace("\nsize = 2\n", "\n"));
        for rule in ["Momentum", "Scaffold", "Leash", "SparseMoves", "LocalAdam"] {
            let text = spec(rule, rest).replace("\nsize = 2\n", "\n");
            let is_refused = rule == "Scaffold" || (rule, rest) == ("Leash", NOISE);
            assert_eq!(RunSpec::from_toml(&text).is_err(), is_refused, "{rule}, {rest}");
            if !is_refused {
                let digests = simulated(&text);
                assert!(digests == simulated(&text) && digests != plain, "{rule}, {rest}");
            }
        }
    }
}

#[test]
fn formulas_support_the_same_sections_as_the_rust_algorithm() {
    let combiners = [
        "kind='mean'",
        "kind='weighted-mean'",
        "kind='norm-bounded'\nbound=1.0",
        "kind='median'",
        "kind='trimmed-mean'\ntrim=0.1",
        "kind='krum'\nbyzantine=1",
        "kind='multi-krum'\nbyzantine=1\nkeep=2",
        "kind='bulyan'\nbyzantine=1",
        "kind='geometric-median'",
        "kind='centred-clipping'\nradius=1.0",
    ];
    let sections = combiners.map(|keys| format!("min_updates=7\n[combiner]\n{keys}\n"));
    let others = [NOISE, "[async]\nkind='fedbuff'\nbuffer_size=2\n", "[secure]\n"];
    for rest in sections.iter().map(String::as_str).chain(others) {
        let read = |rule| {
            let text = spec(rule, rest).replace("\nsize = 2\n", "\n");
            RunSpec::from_toml(&text.replace("min_workers = 3", "min_workers = 7")).map(drop)
        };
        assert_eq!([read("Momentum"), read("fedavgm")], [Ok(()), Ok(())], "{rest}");
        assert_eq!(read("Scaffold").is_ok(), read("scaffold").is_ok(), "{rest}");
    }
}

#[test]
fn invalid_settings_are_refused_as_for_built_in_algorithms() {
    let client = "population=9\n[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\n\
                  clip_norm=0.5\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.2}\n";
    let median = "min_updates=2\n[combiner]\nkind='median'\n";
    let buffered = "[async]\nkind='fedbuff'\nbuffer_size=2\n";
    for (rest, fits, others) in [
        (median, vec!["Momentum", "Leash", "SparseMoves"], "exact mean of its clients' states"),
        (client, vec!["Momentum", "LocalAdam"], "clips and noises whole updates"),
        (buffered, vec!["Momentum", "SparseMoves"], "tied to the previous round"),
    ] {
        for rule in fits.into_iter().chain(["Scaffold"]) {
            let text = spec(rule, rest).replace("\nsize = 2\n", "\n");
            match RunSpec::from_toml(&text) {
                Ok(_) => assert_ne!(rule, "Scaffold", "{rest}"),
                Err(error) => {
                    assert!(
                        rule == "Scaffold" && error.to_string().contains(others),
                        "{rule}, {rest}: {error}"
                    );
                }
            }
        }
    }
    let momentum = |rule: &str| {
        let text = spec(rule, "").replace("[local]\n", "[local]\noptimizer = { kind = \"adam\" }\n");
        RunSpec::from_toml(&text).map_err(|error| error.to_string())
    };
    let mut hidden = momentum("Momentum").expect("it asks for a better model alone");
    hidden.algorithm.params["program"]["finish"] = serde_json::json!({
        "nodes": [["vector", "run.end"], ["vector", "run.start"], ["sub", 0, 1], ["vector", "got.v"],
                  ["number", "run.steps"], ["mul", 3, 4], ["add", 2, 5]],
        "out": {"delta": 6},
    });
    let error = RunSpec::from_json(&hidden.to_json()).unwrap_err().to_string();
    assert!(error.contains("steps and learning rate"), "`got.v` is 0 before the first round: {error}");
    let mut hidden = RunSpec::from_toml(&spec("Momentum", "")).expect("a run file");
    hidden.check_custom_loop().expect("it asks for nothing inside a local run");
    hidden.algorithm.params["program"]["plan"] = serde_json::json!({
        "nodes": [["vector", "got.v"], ["dot", 0, 0], ["constant", 2.0], ["less", 1, 2]], "out": {"scale": 3},
    });
    let error = hidden.check_custom_loop().unwrap_err().to_string();
    assert!(error.contains("corrects each local step"), "`scale` is 1 while `v` is small: {error}");
    assert!(momentum("LocalAdam").unwrap_err().contains("has its own local update rule"));
    assert!(momentum("Leash").unwrap_err().contains("steps and learning rate"));
}
