//! Tests fine-tuning of pretrained models in federations, simulations and between peers, with tiny checkpoints.

use crate::{
    fleet::{ProcessFleet, WORKERS, daemon, wait_until, worker_name},
    peer_fleet::{PeerFleet, free_addresses, starling, text},
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};
use tempfile::TempDir;

const CLASSIFIER: &str = "task = 'classify-text'\nclasses = ['short', 'long']\n";
const ADAMW: &str = "[local]\nsteps = 5\nbatch = 8\nlr = 0.02\noptimizer = { kind = 'adamw' }\n";
const COHORT: &str = "[cohort]\nmin_workers = 3\nmin_updates = 3\nrejoin_s = 120\n";
const PEERS: &str = "[algorithm]\nkind = 'dfedavg'\n[local]\nsteps = 3\nbatch = 8\nlr = 0.1\n\
                     [topology]\nkind = 'full'\nnodes = 3\nretry_ms = 300\n";

fn checkpoint(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../pretrained/tests/fixtures").join(name)
}

/// Returns a folder with `notes.csv`, `chats.jsonl`, and `other`, a copy of the BERT checkpoint with one changed weight.
fn inputs() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let example = |row: usize| {
        if row % 7 < 3 { ("a".to_owned(), "short") } else { ("the ".repeat(4 + row % 3), "long") }
    };
    let rows = (0..120).map(example).map(|(note, class)| format!("{note},{class}\n"));
    fs::write(
        folder.path().join("notes.csv"),
        "text,label\n".to_owned() + &rows.collect::<Vec<_>>().concat(),
    )
    .unwrap();
    let chat = |(note, class)| json!({"messages": [{"role": "user", "content": note}, {"role": "assistant", "content": class}]});
    let lines: Vec<String> = (0..60).map(example).map(|example| chat(example).to_string()).collect();
    fs::write(folder.path().join("chats.jsonl"), lines.join("\n")).unwrap();
    fs::create_dir(folder.path().join("other")).unwrap();
    for entry in fs::read_dir(checkpoint("bert")).unwrap().map(Result::unwrap) {
        let mut bytes = fs::read(entry.path()).unwrap();
        if entry.file_name() == "model.safetensors" {
            let last = bytes.len() - 4;
            bytes[last] ^= 1;
        }
        fs::write(folder.path().join("other").join(entry.file_name()), bytes).unwrap();
    }
    folder
}

fn run_file(rounds: u64, base: &str, model: &str, rest: &str) -> String {
    format!(
        "name = 'tune'\nrounds = {rounds}\nseed = 3\ndata = {{ name = 'notes', partition = {{ kind = 'iid' }} }}\n\
         [model]\nkind = 'pretrained'\nbase = '{base}'\n{model}{rest}"
    )
}

/// Returns the sections that let a site fine-tune `lab/tiny`, which it keeps in `base`.
fn site(inputs: &TempDir, base: &Path) -> String {
    let notes = inputs.path().join("notes.csv");
    format!(
        "[data.notes]\nkind = 'table'\npath = '{}'\n[pretrained.folders]\n'lab/tiny' = '{}'\n",
        text(&notes),
        text(base)
    )
}

fn fleet_with(sections: impl Fn(usize) -> String) -> ProcessFleet {
    let fleet = ProcessFleet::new(false);
    for index in 0..WORKERS {
        let file = fleet.path(&format!("{}.toml", worker_name(index)));
        fs::write(&file, fs::read_to_string(&file).unwrap() + &sections(index)).unwrap();
    }
    fleet
}

fn submit(fleet: &ProcessFleet, run: &str) -> String {
    fs::write(fleet.path("run.toml"), run).unwrap();
    let submitted = fleet.run_json(&["run", "submit", text(&fleet.path("run.toml"))]).unwrap();
    submitted[0]["id"].as_str().unwrap().to_owned()
}

/// Waits for a run to finish, and returns the digest after each round.
fn finish(fleet: &ProcessFleet, run: &str) -> Vec<String> {
    assert_eq!(fleet.events(run).last().unwrap()["event"], "finished");
    fleet.digests(run)
}

/// Runs a command line in a folder.
fn run_in(folder: &TempDir, line: &str) -> Output {
    starling(&line.split(' ').collect::<Vec<_>>())
        .current_dir(folder.path())
        .env("HF_HUB_OFFLINE", "1")
        .output()
        .unwrap()
}

/// Runs a command line with `--json`, and returns its first object.
fn json_in(folder: &TempDir, line: &str) -> Value {
    let output = run_in(folder, &format!("{line} --json"));
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_str(String::from_utf8_lossy(&output.stdout).lines().next().unwrap()).unwrap()
}

fn simulate(folder: &TempDir, run: &str, flags: &str) -> Value {
    fs::write(folder.path().join("run.toml"), run).unwrap();
    json_in(folder, &format!("simulate run.toml --clients 3 {flags}"))
}

#[test]
#[ignore = "slow: starts and kills real processes"]
fn a_federation_matches_the_simulation_with_masks_and_after_kills() {
    let (inputs, base) = (inputs(), checkpoint("bert"));
    let mut fleet = fleet_with(|_| site(&inputs, &base));
    fleet.share_secret();
    fleet.start();
    let rest = format!("{ADAMW}{COHORT}");
    let run = submit(&fleet, &run_file(6, "lab/tiny", CLASSIFIER, &rest));
    let digests = finish(&fleet, &run);
    let simulated =
        simulate(&inputs, &run_file(6, text(&base), CLASSIFIER, &rest), "--data notes.csv --threads 3");
    assert_eq!(simulated["model_digest"], digests[5]);

    let masked = submit(&fleet, &run_file(6, "lab/tiny", CLASSIFIER, &format!("{rest}[secure]\n")));
    for (victim, rounds) in [(0, 1), (WORKERS, 3)] {
        wait_until("some rounds", || (fleet.digests(&masked).len() >= rounds).then_some(()));
        fleet.kill_and_start(victim, Duration::ZERO);
    }
    assert_eq!(finish(&fleet, &masked), digests);

    let (model, adapter) = (inputs.path().join("model"), inputs.path().join("adapter"));
    fleet
        .run_json(&[
            "run",
            "export",
            &run,
            "--to",
            text(&model),
            "--peft",
            text(&adapter),
            "--base",
            text(&base),
        ])
        .unwrap();
    let config: Value =
        serde_json::from_slice(&fs::read(adapter.join("adapter_config.json")).unwrap()).unwrap();
    assert_eq!((&config["r"], &config["base_model_name_or_path"]), (&json!(8), &json!("lab/tiny")));
    let evaluate = format!("evaluate --model model --data notes.csv --base {}", text(&base));
    assert!(json_in(&inputs, &evaluate)["accuracy"].as_f64().unwrap() > 0.95);
    assert!(json_in(&inputs, &format!("{evaluate} --untuned"))["loss"].as_f64().unwrap() > 0.5);
    let predicted = json_in(&inputs, &format!("predict model --data notes.csv --base {}", text(&base)));
    assert_eq!(predicted["prediction"], "short");
    assert!(!run_in(&inputs, "predict model --data notes.csv --base other").status.success());
}

#[test]
#[ignore = "slow: starts and kills real processes"]
fn diloco_with_overlap_matches_the_simulation_after_kills() {
    let (inputs, base) = (inputs(), checkpoint("bert"));
    let mut fleet = fleet_with(|_| site(&inputs, &base));
    fleet.start();
    let rest = format!("{ADAMW}{COHORT}[algorithm]\nkind = 'diloco'\noverlap = true\n");
    let run = submit(&fleet, &run_file(8, "lab/tiny", CLASSIFIER, &rest));
    for (victim, rounds) in [(1, 2), (WORKERS, 4)] {
        wait_until("some rounds", || (fleet.digests(&run).len() >= rounds).then_some(()));
        fleet.kill_and_start(victim, Duration::ZERO);
    }
    let simulated = simulate(&inputs, &run_file(8, text(&base), CLASSIFIER, &rest), "--data notes.csv");
    assert_eq!(simulated["model_digest"], finish(&fleet, &run)[7]);
}

#[test]
#[ignore = "slow: starts real processes"]
fn dp_sgd_with_a_frozen_a_is_charged_to_the_data_set() {
    let inputs = inputs();
    let budget = "[budgets]\nnotes = { epsilon = 9.0, delta = 1e-5 }\n";
    let mut fleet = fleet_with(|_| site(&inputs, &checkpoint("bert")) + budget);
    fleet.start();
    let privacy = "[local]\nsteps = 2\nlr = 0.1\n[privacy]\nunit = 'record'\nadjacency = 'zero_out'\nmechanism = 'dp_sgd'\n\
        epsilon = 2.0\ndelta = 1e-5\nclip_norm = 1.0\nsampling = { kind = 'poisson', rate = 0.2 }\n";
    let model = format!("{CLASSIFIER}lora = {{ freeze_a = true }}\n");
    let run = submit(&fleet, &run_file(2, "lab/tiny", &model, &format!("{privacy}{COHORT}")));
    assert_eq!(finish(&fleet, &run).len(), 2);
    let (ledger, state) = (fleet.path("ledger.jsonl"), fleet.path("worker-1"));
    fleet
        .run_json(&[
            "privacy",
            "ledger",
            "export",
            "notes",
            "--to",
            text(&ledger),
            "--state-dir",
            text(&state),
        ])
        .unwrap();
    assert!(fs::read_to_string(ledger).unwrap().contains(&run));
    let file = fleet.path("model");
    fleet.run_json(&["run", "export", &run, "--to", text(&file)]).unwrap();
    let bytes = fs::read(file).unwrap();
    let names = safetensors::SafeTensors::deserialize(&bytes).unwrap().names().join(" ");
    assert!(names.contains("lora_B") && !names.contains("lora_A"), "{names}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_site_with_another_base_or_without_the_binary_declines_with_the_reason() {
    let inputs = inputs();
    let bases = [checkpoint("bert"), inputs.path().join("other"), checkpoint("bert")];
    let mut fleet = fleet_with(|index| site(&inputs, &bases[index]));
    // Sites with a secret hide the causes of failures, but these two do not depend on records.
    fleet.share_secret();
    fleet.start_coordinator();
    (0..2).for_each(|index| fleet.start_worker(index));
    // A copy of the binary has no `starling-pretrained` next to it.
    let alone = Path::new(env!("CARGO_TARGET_TMPDIR")).join("starling-alone");
    let _ = fs::remove_file(&alone);
    fs::hard_link(env!("CARGO_BIN_EXE_starling"), &alone).unwrap();
    let mut third = daemon(std::process::Command::new(alone), "worker", &fleet.path("worker-3"));
    fleet.workers[2] = Some(third.env("PATH", "").env_remove("STARLING_PRETRAINED").spawn().unwrap());
    (0..WORKERS).for_each(|index| wait_until("the worker", || fleet.is_connected(index).then_some(())));
    let run =
        submit(&fleet, &run_file(1, "lab/tiny", CLASSIFIER, &format!("{ADAMW}[cohort]\nmin_workers = 3\n")));
    let events = Value::from(fleet.events(&run)).to_string();
    assert!(events.contains("base model differs from the run's in `weights`"), "{events}");
    assert!(events.contains("cargo install --path pretrained"), "{events}");
    assert_eq!(fleet.metrics(&run)[0]["participants"], 1);
}

#[test]
#[ignore = "slow: starts real processes"]
fn peers_match_their_simulation_and_refuse_another_base() {
    let (inputs, base) = (inputs(), checkpoint("bert"));
    let run = |base: &str| format!("mode = 'decentralised'\n{}", run_file(3, base, CLASSIFIER, PEERS));
    let start = |last: &Path| {
        let sections = |index| site(&inputs, if index == 2 { last } else { &base });
        PeerFleet::start_with(
            &run("lab/tiny"),
            (0..3).map(worker_name).collect(),
            free_addresses(3),
            None,
            sections,
        )
    };
    let peers = start(&base);
    (0..3).for_each(|index| drop(peers.wait(index, "finished", |status| status["phase"] == "finished")));
    peers.run_json(&["consensus", "--to", text(&inputs.path().join("model"))], 0).unwrap();
    simulate(&inputs, &run(text(&base)), "--data notes.csv --out simulated");
    let loss = |model: &str| {
        json_in(&inputs, &format!("evaluate --model {model} --data notes.csv --base {}", text(&base)))["loss"]
            .as_f64()
            .unwrap()
    };
    assert!((loss("model") - loss("simulated/model.safetensors")).abs() < 1e-5);
    assert!(loss("model") < loss("model --untuned"));

    let peers = start(&inputs.path().join("other"));
    let log = || fs::read_to_string(peers.path("peer-0.log")).unwrap();
    wait_until("the refusal", || log().contains("base model differs in `weights`").then_some(()));
}

#[test]
fn a_chat_model_trains_with_compression_on_any_number_of_threads() {
    let inputs = inputs();
    let rest = format!("[algorithm]\nkind = 'fedprox'\n[compression]\nkind = 'int8'\n{ADAMW}");
    let run = run_file(2, text(&checkpoint("llama")), "task = 'chat'\n", &rest);
    let digest = |threads| {
        simulate(&inputs, &run, &format!("--data chats.jsonl --threads {threads} --out {threads}"))["model_digest"].clone()
    };
    assert_eq!(digest(1), digest(3));
    let loss = |flag| {
        json_in(&inputs, &format!("evaluate --model 1/model.safetensors --data chats.jsonl{flag}"))["loss"]
            .as_f64()
            .unwrap()
    };
    assert!(loss("") < loss(" --untuned"));
    let generate = |flags| {
        run_in(&inputs, &format!("generate 1/model.safetensors a --max-tokens 6 --top-k 5{flags}")).stdout
    };
    assert!(!generate("").is_empty());
    assert_eq!(generate(""), generate(" --bregman-alpha 1"));
    assert_eq!(json_in(&inputs, "adapter 1/model.safetensors --out adapter")["folder"], "adapter");
    assert_eq!(run_in(&inputs, "adapter 1/model.safetensors --out adapter").status.code(), Some(73));
}

#[test]
fn a_folder_of_mixed_formats_loses_no_file_silently() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, contents: &str| fs::write(folder.path().join(name), contents).unwrap();
    write("run.toml", &run_file(1, text(&checkpoint("llama")), "task = 'text'\n", ""));
    write("train.json", r#"[{"text": "a a"}, {"text": "a a a"}]"#);
    write("test.jsonl", r#"{"text": "a a"}"#);
    let command = "preview run.toml --data .";
    let found = json_in(&folder, command);
    assert!(found["used"] == 2 && found["held_out"] == 1, "{found}");
    write("other.csv", "text\na a\n");
    assert!(json_in(&folder, command)["notes"].to_string().contains("train.json"));
    write("test.csv", "text\na a\n");
    assert_eq!(run_in(&folder, command).status.code(), Some(65));
}

#[test]
fn run_check_refuses_a_template_with_a_syntax_error() {
    let folder = tempfile::tempdir().unwrap();
    let run =
        run_file(1, "lab/tiny", "task = 'chat'\nchat_template = '{% for m in messages %}{{ m }}'\n", "");
    fs::write(folder.path().join("run.toml"), run).unwrap();
    let output = run_in(&folder, "run check run.toml");
    assert_eq!(output.status.code(), Some(64));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot be compiled"));
}
