//! Tests what a site keeps of a run, with real processes: its final models and its own metrics.

use crate::{
    fleet::{ProcessFleet, WORKERS, output_in_time, wait_until, worker_name},
    peer_fleet::{starling, text},
};
use serde_json::Value;
use std::{fmt::Write, fs};

const RUN: &str = "name = 'r'\nrounds = 6\nmodel = { kind = 'mlp', hidden = [8] }\ndata.name = 't'\n\
    local = { batch = 16, lr = 0.1, epochs = 3 }\npersonal.tensors = ['fc2.*']\n\
    evaluation = { federated = true, central = false, details = false, every = 6 }\n\
    cohort = { min_workers = 3, min_updates = 2, rejoin_s = 1 }\n";

/// Starts a fleet whose first site labels its rows in the opposite way to the others.
fn disagreeing_sites() -> ProcessFleet {
    let mut fleet = ProcessFleet::new(false);
    for index in 0..WORKERS {
        let name = worker_name(index);
        let mut table = "x,y,label\n".to_owned();
        for row in 0..200 {
            let is_high = row % 3 == 0;
            let label = if is_high == (index == 0) { "ill" } else { "well" };
            writeln!(table, "{}.5,{}.25,{label}", row % 7 + if is_high { 20 } else { 0 }, (row + index) % 11)
                .unwrap();
        }
        let [data, state, last] =
            [".csv", "", "-final.safetensors"].map(|end| fleet.path(&format!("{name}{end}")));
        fs::write(&data, table).unwrap();
        let config = format!(
            "name = '{name}'\ncoordinator = '{}'\nstate_dir = '{}'\nthreads = 1\nfinal_model = '{}'\n\
             data.t = {{ kind = 'table', path = '{}' }}\n",
            fleet.url(),
            text(&state),
            text(&last),
            text(&data)
        );
        fs::write(fleet.path(&format!("{name}.toml")), config).unwrap();
    }
    fleet.start();
    fleet
}

/// Runs a command with `--json` in the fleet's folder. Returns its exit code, its objects and its diagnostics.
fn run(fleet: &ProcessFleet, line: &str) -> (i32, Vec<Value>, String) {
    let mut command = starling(&line.split(' ').chain(["--json"]).collect::<Vec<_>>());
    let output =
        output_in_time(command.current_dir(fleet.folder.path()).env("STARLING_COORDINATOR", fleet.url()));
    let objects = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    (output.status.code().unwrap(), objects, String::from_utf8(output.stderr).unwrap())
}

fn wait_for_model(fleet: &ProcessFleet) -> Value {
    let listed = || run(fleet, "worker results --config worker-1.toml").1.pop();
    wait_until("the final model", || listed().filter(|run| run["state"] == "finished"))
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_site_exports_and_uses_its_personalised_model() {
    let fleet = disagreeing_sites();
    fs::write(fleet.path("run.toml"), RUN).unwrap();
    assert_eq!(run(&fleet, "run submit run.toml --watch").0, 0);
    let kept = wait_for_model(&fleet);

    let (_, exported, warning) = run(&fleet, "run export r --to operator.safetensors");
    assert!(warning.contains("`fc2.weight`") && warning.contains("untrained"), "{warning}");
    assert_eq!(exported[0]["untrained"].as_array().unwrap().len(), 2);
    assert_eq!((&kept["digest"], &kept["round"]), (&exported[0]["digest"], &exported[0]["round"]));
    let (_, shared, warning) =
        run(&fleet, "worker export r --shared --to shared.safetensors --config worker-1.toml");
    assert!(shared[0]["digest"] == kept["digest"] && warning.contains("untrained"), "{warning}");
    assert!(run(&fleet, "predict shared.safetensors --data worker-1.csv").2.contains("untrained"));

    let (code, own, warning) = run(&fleet, "worker export r --to own.safetensors --config worker-1.toml");
    assert_eq!((code, &own[0]["digest"], warning.as_str()), (0, &kept["personal_digest"], ""));
    let read = |name| fs::read(fleet.path(name)).unwrap();
    assert_eq!(read("own.safetensors"), read("worker-1-final.safetensors"));
    let rounds = run(&fleet, "worker results r --config worker-1.toml").1;
    assert!(rounds.len() == 6 && rounds.iter().all(|round| round["train_loss"].is_f64()), "{rounds:?}");
    let accuracy = |data: &str| {
        let (_, found, diagnostics) =
            run(&fleet, &format!("evaluate --model own.safetensors --held-out --data {data}"));
        found.first().unwrap_or_else(|| panic!("{diagnostics}"))["accuracy"].as_f64().unwrap()
    };
    assert_eq!(Some(accuracy("worker-1.csv")), rounds[5]["personal"]["accuracy"].as_f64());
    assert!(accuracy("worker-1.csv") > 0.9 && accuracy("worker-2.csv") < 0.1);
    assert_eq!(run(&fleet, "predict own.safetensors --data worker-1.csv").1[0]["prediction"], "ill");

    assert_eq!(run(&fleet, "worker export r --to own.safetensors --config worker-1.toml").0, 73);
    assert_eq!(run(&fleet, "worker export other --to x --config worker-1.toml").0, 66);
    assert_eq!(run(&fleet, "evaluate --model operator.safetensors --data worker-1.csv").0, 0);
    let warning = run(&fleet, "run submit run.toml --weights operator.safetensors").2;
    assert!(warning.contains("untrained"), "{warning}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_worker_that_missed_the_end_gets_the_model_when_it_returns() {
    let mut fleet = disagreeing_sites();
    fs::write(fleet.path("run.toml"), RUN.replace("federated = true", "federated = false")).unwrap();
    assert_eq!(run(&fleet, "run submit run.toml --watch").0, 0);
    let first = wait_for_model(&fleet);
    // The worker trains in an extension, and is killed before that ends.
    assert_eq!(run(&fleet, "run extend r --rounds 60").0, 0);
    wait_until("two more rounds", || {
        (run(&fleet, "worker results r --config worker-1.toml").1.len() > 7).then_some(())
    });
    fleet.kill_worker(0);
    fleet.events("r");
    fleet.kill_and_start(WORKERS, std::time::Duration::ZERO);
    fleet.start_worker(0);
    let last = wait_for_model(&fleet);
    assert_eq!(last["digest"], run(&fleet, "run export r --to m.safetensors").1[0]["digest"]);
    assert!(
        last["personal_digest"].is_string() && last["personal_digest"] != first["personal_digest"],
        "{last}"
    );
}
