//! Tests sweeps shared by many processes, running single trials, and clients defined by a data column.

use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

const RUN: &str = "
    name = 'digits'
    rounds = 6
    [model]
    kind = 'linear'
    [data]
    name = 'digits'
    partition = { kind = 'dirichlet', alpha = 0.5 }
    [local]
    batch = 20
    [simulation]
    clients = 8
    seeds = [0, 1, 2, 3]
    [sweep]
    algorithm = [{ kind = 'fedavg' }, { kind = 'scaffold' }]
";

fn command(folder: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.current_dir(folder).args(line.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn starling(folder: &Path, line: &str) -> Output {
    command(folder, line).output().expect("the binary was built")
}

fn json(output: &Output) -> Vec<Value> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    lines(output)
}

fn lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn prepare(text: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("run.toml"), text).expect("it can be written");
    folder
}

fn digests(points: &[Value]) -> BTreeMap<String, String> {
    points.iter().map(|point| (point["point"].to_string(), point["model_digest"].to_string())).collect()
}

#[test]
#[ignore = "slow: starts real processes"]
fn eight_processes_share_a_hundred_trials_and_take_over_from_two_that_die() {
    let folder = prepare(&RUN.replace("rounds = 6", "rounds = 2").replace("[0, 1, 2, 3]", "'0..50'"));
    let path = folder.path();
    let alone = json(&starling(path, "simulate run.toml --examples 100 --threads 1 --out alone --json"));
    let shared = "simulate run.toml --examples 100 --threads 1 --checkpoint 0 --out shared --json";
    // Read each output on its own thread, because a process blocks while its pipe is full.
    let collect = |child: Child| std::thread::spawn(|| child.wait_with_output().expect("it ends"));
    let start = || command(path, shared).spawn().expect("the binary was built");
    let mut doomed = [start(), start()];
    let started = Instant::now();
    let first = path.join("shared/algorithm=scaffold,seed=0/metrics.jsonl");
    while !first.exists() {
        assert!(started.elapsed() < Duration::from_mins(1), "it does not start");
        std::thread::sleep(Duration::from_millis(2));
    }
    let mut others: Vec<_> = (0..6).map(|_| collect(start())).collect();
    for child in &mut doomed {
        child.kill().expect("it runs");
        child.wait().expect("it ends");
        others.push(collect(start()));
    }
    let outputs = doomed.map(collect).into_iter().chain(others);
    let mut outputs: Vec<Output> = outputs.map(|thread| thread.join().expect("it ends")).collect();
    outputs.push(starling(path, shared));
    assert!(outputs[2..].iter().all(|output| output.status.success()), "{outputs:?}");
    // A killed process may lose or truncate the output line of a finished trial.
    let whole = |output: &Output| -> Vec<Value> {
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    };
    let all: Vec<Value> = outputs.iter().flat_map(whole).collect();
    assert_eq!(digests(&all), digests(&alone), "whoever runs a point");
    let trained = all.iter().filter(|point| point["resumed"] != "finished");
    let names: Vec<String> = trained.map(|point| point["point"].to_string()).collect();
    assert!(names.len() >= 98, "{names:?}");
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len(), "no point is done twice: {names:?}");
}

#[test]
fn trials_are_listed_with_their_state_and_can_run_individually() {
    let folder = prepare(RUN);
    let path = folder.path();
    let states = || -> Vec<String> {
        let found = json(&starling(path, "simulate run.toml --out out --list --json"));
        found.iter().map(|point| point["state"].as_str().expect("a state").to_owned()).collect()
    };
    assert_eq!(states(), ["waiting"; 8]);
    let done = json(&starling(path, "simulate run.toml --examples 400 --out out --only 2 --json"));
    assert_eq!((done.len(), &done[0]["point"]), (1, &Value::from("algorithm=scaffold,seed=0")));
    assert_eq!(states()[..3], ["waiting", "finished", "waiting"]);
    let listed = starling(path, "simulate run.toml --out out --list");
    let text = String::from_utf8_lossy(&listed.stdout).into_owned();
    let second = text.lines().find(|line| line.contains("algorithm=scaffold,seed=0")).expect("its line");
    assert!(second.trim_start().starts_with('2') && second.contains("finished, accuracy"), "{text}");
    let refused = starling(path, "simulate run.toml --out out --only 9");
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(64) && why.contains("expected 1 to 8"), "{why}");
    let rest = starling(path, "simulate run.toml --examples 400 --out out");
    let diagnostics = String::from_utf8_lossy(&rest.stderr).into_owned();
    let counted: Vec<usize> =
        (1..=8).filter_map(|number| diagnostics.find(&format!("{number}/8: "))).collect();
    assert!(counted.len() == 8 && counted.is_sorted(), "{diagnostics}");
}

#[test]
fn failed_trials_do_not_block_the_others() {
    let folder = prepare(&format!("{RUN}\n'local.lr' = [1e30, 0.1]"));
    let path = folder.path();
    let line = "simulate run.toml --seeds 0 --set rounds=2 --examples 400 --out out";
    let output = starling(path, line);
    let diagnostics = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{diagnostics}");
    let (_, end) = diagnostics.split_once("error: 2 of 4 trials failed").expect("the sum at the end");
    assert!(
        end.contains("every worker declined or was rejected") && end.contains("\n    algorithm=scaffold,lr="),
        "{end}"
    );
    let listed = json(&starling(path, &format!("{line} --list --json")));
    let states: Vec<&Value> = listed.iter().map(|point| &point["state"]).collect();
    assert_eq!(states, ["failed", "finished", "failed", "finished"]);
}

#[test]
fn clients_partitioned_by_a_column_keep_their_names() {
    let folder = prepare(
        "name = 'ward'\nrounds = 2\nmodel = { kind = 'linear' }\n\
         data = { name = 'ward', partition = { kind = 'natural' }, held_out = 'every-tenth' }",
    );
    let row = |i: usize| {
        let hospital = ["north", "north", "south", "west", "north", "south"][i % 6];
        format!("{},{},{hospital},{}\n", i * 7 % 13, i * 5 % 11, if i * 7 % 13 > 6 { "ill" } else { "well" })
    };
    let table = format!("crp,age,hospital,diagnosis\n{}", (0..600).map(row).collect::<Vec<_>>().concat());
    std::fs::write(folder.path().join("ward.csv"), table).expect("it can be written");
    let line = "simulate run.toml --data ward.csv --read key=hospital --out out";
    let summary = &json(&starling(folder.path(), &format!("{line} --json")))[0];
    assert_eq!(summary["clients"], 3);
    let clients = summary["by_client"].as_array().expect("a list");
    let names: Vec<&Value> = clients.iter().map(|client| &client["names"][0]).collect();
    assert_eq!(names, ["north", "south", "west"], "the largest first");
    let held_out: u64 = clients.iter().filter_map(|client| client["held_out"].as_u64()).sum();
    assert_eq!(summary["summary"]["rows"]["held_out"], held_out, "each is judged on its own rows");
    let text = String::from_utf8_lossy(&starling(folder.path(), line).stdout).into_owned();
    assert!(text.contains("south") && text.contains("worker-2, 18"), "{text}");
}

#[test]
fn a_table_has_the_labels_as_they_were_typed() {
    let settings = "settings = [{ label = 'FedAvg' }, { label = 'Ours (μ = 0.1)', local = { lr = 0.2 } }]";
    let (run, _) = RUN.split_once("algorithm = ").unwrap();
    let folder = prepare(&format!("{run}{settings}"));
    json(&starling(folder.path(), "simulate run.toml --examples 400 --seeds 0..2 --out sweep --json"));
    let compared = starling(folder.path(), "compare sweep --json");
    let rows: Vec<Value> = serde_json::from_slice(&compared.stdout).unwrap();
    let labels: Vec<&str> = rows.iter().map(|row| row["label"].as_str().unwrap()).collect();
    assert_eq!(labels, ["FedAvg", "Ours (μ = 0.1)"]);
}

#[test]
fn a_simulation_that_could_not_write_results_resumes_from_its_checkpoint() {
    for settings in [
        "",
        "mode = 'decentralised'\nalgorithm = { kind = 'dfedavg' }\ntopology = { kind = 'ring', nodes = 3 }",
    ] {
        let folder = prepare(&format!(
            "name = 'digits'\nrounds = 3\nmodel = {{ kind = 'linear' }}\nsimulation = {{ clients = 3 }}\n\
             data = {{ name = 'digits', partition = {{ kind = 'iid' }} }}\n{settings}"
        ));
        let path = folder.path();
        let simulate = "simulate run.toml --examples 30 --checkpoint 0 --json --out";
        let whole = json(&starling(path, &format!("{simulate} whole")));
        let obstacle = path.join("blocked/model.safetensors");
        std::fs::create_dir_all(&obstacle).unwrap();
        std::fs::copy(path.join("whole/point.json"), path.join("blocked/point.json")).unwrap();
        let blocked = starling(path, &format!("{simulate} blocked"));
        let stderr = String::from_utf8_lossy(&blocked.stderr);
        assert_eq!(blocked.status.code(), Some(73), "{settings}");
        assert!(
            stderr.contains("model.safetensors") && stderr.contains("same command to resume"),
            "{stderr}"
        );

        std::fs::remove_dir(obstacle).unwrap();
        let resumed = json(&starling(path, &format!("{simulate} blocked")));
        assert!(resumed[0]["resumed"].as_u64().unwrap() > 0, "{settings}");
        assert_eq!(digests(&resumed), digests(&whole), "{settings}");
        assert!(!path.join("blocked/state").exists(), "{settings}");
    }
}

#[test]
fn claim_numbers_of_an_unfinished_simulation_are_never_reused() {
    let folder =
        prepare("name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='digits',partition={kind='iid'}}");
    let path = folder.path();
    let simulate = "simulate run.toml --clients 2 --examples 30 --json --out";
    json(&starling(path, &format!("{simulate} whole")));
    std::fs::create_dir_all(path.join("blocked/model.safetensors")).unwrap();
    std::fs::copy(path.join("whole/point.json"), path.join("blocked/point.json")).unwrap();
    for number in 0..2 {
        assert_eq!(starling(path, &format!("{simulate} blocked")).status.code(), Some(73));
        assert!(path.join(format!("blocked/taken-{number}")).exists(), "{number}");
    }
}

#[test]
fn a_comparison_lists_the_trials_that_it_omits() {
    let folder = prepare(&RUN.replace("rounds = 6", "rounds = 1"));
    let path = folder.path();
    json(&starling(path, "simulate run.toml --examples 100 --out out --json"));
    let stderr = || String::from_utf8(starling(path, "compare out").stderr).unwrap();
    assert!(!stderr().contains("left out"));

    for point in [
        "fedavg,seed=0",
        "fedavg,seed=1",
        "fedavg,seed=2",
        "scaffold,seed=0",
        "scaffold,seed=1",
        "scaffold,seed=2",
    ] {
        std::fs::remove_file(path.join(format!("out/algorithm={point}/summary.json"))).unwrap();
    }
    let stderr = stderr();
    assert!(stderr.contains("left out") && stderr.contains("out/algorithm=fedavg,seed=0\n"), "{stderr}");
    assert!(stderr.contains("and 1 more") && !stderr.contains("seed=3"), "{stderr}");
}
