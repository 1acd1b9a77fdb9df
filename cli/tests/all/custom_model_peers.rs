//! Tests peers that train a custom PyTorch model with BatchNorm, each in its own subprocess.
//!
//! Needs Python with PyTorch, from `STARLING_PYTHON` or the environment that `.ci/run` creates.

use crate::peer_fleet::{LIMIT, PeerFleet, free_addresses, spread_and_norm, text};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

const PEERS: usize = 3;

const RUN: &str = r#"
name = "own"
mode = "decentralised"
rounds = 12
seed = 5
[model]
kind = "external"
name = "norm"
[algorithm]
kind = "sgp"
[local]
steps = 5
batch = 24
lr = 0.2
[evaluation]
every = 4
[topology]
kind = "full"
nodes = 3
retry_ms = 300
"#;

/// Returns the path of a Python interpreter that has PyTorch. Panics if there is none.
fn python() -> PathBuf {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/python/bin/python");
    let configured = std::env::var_os("STARLING_PYTHON").map(PathBuf::from);
    configured.or_else(|| default.exists().then_some(default)).expect(
        "this test needs Python with PyTorch; set STARLING_PYTHON, or run .ci/run to create target/python",
    )
}

/// Starts the peers of one run. The peer at index `apart` gets different initial weights.
fn peers(python: &Path, apart: Option<usize>) -> PeerFleet {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (script, package) = (root.join("tests/fixtures/norm.py"), root.join("../python"));
    let model = |index: usize| {
        let start = if apart == Some(index) { "START = \"other\"\n" } else { "" };
        format!(
            "[model.norm]\ncommand = [\"{}\", \"{}\"]\n[model.norm.env]\nPYTHONPATH = \"{}\"\nSITE = \"{index}\"\n{start}",
            text(python),
            text(&script),
            text(&package),
        )
    };
    let names = (0..PEERS).map(|index| format!("peer-{index}")).collect();
    PeerFleet::start_with(RUN, names, free_addresses(PEERS), None, model)
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn peers_mix_a_pytorch_model_and_its_statistics() {
    let python = python();
    let fleet = peers(&python, None);
    for index in 0..PEERS {
        // The last round is evaluated after the run finishes.
        let is_measured =
            |status: &Value| status["phase"] == "finished" && status["metrics"]["eval_accuracy"].is_number();
        let status = fleet.wait(index, "done and measured", is_measured);
        let accuracy = status["metrics"]["eval_accuracy"].as_f64().unwrap();
        assert!(accuracy > 0.8, "{status}");
    }
    let models: Vec<_> = (0..PEERS).map(|index| fleet.model(index)).collect();
    let (far, length) = spread_and_norm(&models);
    assert!(far < 0.05 * length, "{far} of {length}");
    let bytes = std::fs::read(fleet.path("z-0.safetensors")).unwrap();
    let tensors = safetensors::SafeTensors::deserialize(&bytes).unwrap();
    let variance = tensors.tensor("1.running_var").unwrap();
    let values = variance.data().as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes));
    assert!(
        values.clone().all(|value| value > 0.0) && values.clone().any(|value| value > 1.5),
        "it was moved"
    );
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn a_peer_with_different_initial_weights_is_reported_with_the_tensor() {
    let python = python();
    let fleet = peers(&python, Some(2));
    let started = Instant::now();
    let log = |index: usize| std::fs::read_to_string(fleet.path(&format!("peer-{index}.log"))).unwrap();
    let named = |index: usize, other: &str| {
        let log = log(index);
        log.lines().any(|line| line.contains("tensor `3.bias`") && line.contains(other))
    };
    while !(named(0, "peer-2") && named(2, "peer-0")) {
        assert!(started.elapsed() < LIMIT, "{}\n{}", log(0), log(2));
        sleep(Duration::from_millis(200));
    }
    assert_eq!(fleet.status(0).unwrap()["phase"], "meeting");
}
