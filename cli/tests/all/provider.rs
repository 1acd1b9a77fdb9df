//! Tests black-box prompt tuning against a local model provider, with one worker killed during the run.

use crate::fleet::{ProcessFleet, WORKERS, spawn, wait_until, worker_name};
use std::{fs, process::Child, process::Command};

const BUDGET: u64 = 4_000;
const ROUNDS: u64 = 6;

/// A provider process, which is killed on drop.
struct Provider(Child);

impl Drop for Provider {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Trains a model on digits, serves it as a provider and configures every worker to use it.
fn with_provider(fleet: &ProcessFleet) -> Provider {
    let run = fleet.path("trained.toml");
    let text = "name = \"trained\"\nrounds = 2\nmodel = { kind = \"linear\" }\nlocal = { lr = 0.05 }\n\
        data = { name = \"digits\", partition = { kind = \"iid\" } }\n";
    fs::write(&run, text).unwrap();
    let starling = || Command::new(env!("CARGO_BIN_EXE_starling"));
    let out = fleet.path("trained");
    let made = starling()
        .arg("simulate")
        .arg(&run)
        .args(["--clients", "1", "--examples", "600", "--threads", "1", "--json", "--out"])
        .arg(&out)
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let address = fleet.path("address");
    let mut command = starling();
    command.arg("provider").arg(out.join("model.safetensors")).arg("--run").arg(&run);
    command.args(["--listen", "127.0.0.1:0", "--grpc", "127.0.0.1:0", "--address-file"]).arg(&address);
    let provider = Provider(spawn(command, &fleet.path("provider.log")));
    let addresses = wait_until("the provider's addresses", || {
        fs::read_to_string(&address).ok().filter(|addresses| !addresses.is_empty())
    });
    let (http, grpc) = addresses.split_once('\n').unwrap();
    for index in 0..WORKERS {
        let file = fleet.path(&format!("{}.toml", worker_name(index)));
        let text = fs::read_to_string(&file).unwrap();
        let url = match index {
            0 => format!("http://{grpc}\"\nprotocol = \"grpc"),
            _ => format!("http://{http}/score"),
        };
        let provider =
            format!("url = \"{url}\"\ndata = [\"digits\"]\nqueries = {BUDGET}\nper_minute = 12000\n");
        fs::write(&file, format!("{text}[provider.ward]\n{provider}")).unwrap();
    }
    provider
}

fn submit(fleet: &ProcessFleet, rounds: u64) -> String {
    let text = format!(
        "name = \"prompt\"\nrounds = {rounds}\n\
         model = {{ kind = \"black-box\", provider = \"ward\", classes = 10, prompt = {{ kind = \"grid\", size = 4 }} }}\n\
         data = {{ name = \"digits\", partition = {{ kind = \"iid\" }} }}\n\
         local = {{ steps = 5, batch = 10, lr = 0.01, estimate = {{ draws = 1, reach = 0.01 }} }}\n\
         cohort = {{ min_workers = {WORKERS}, min_updates = {WORKERS}, rejoin_s = 120 }}\n\
         evaluation = {{ central = false, federated = true, every = {ROUNDS} }}\n"
    );
    let file = fleet.path("run.toml");
    fs::write(&file, text).unwrap();
    let made = fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap();
    made[0]["id"].as_str().unwrap().to_owned()
}

/// Evaluates a run's prompt through the provider, and directly on the saved model behind it.
fn evaluate_prompt(fleet: &ProcessFleet, run: &str) {
    let prompt = fleet.path("prompt.safetensors");
    fleet.run_json(&["run", "export", run, "--to", prompt.to_str().unwrap()]).unwrap();
    let worker = fs::read_to_string(fleet.path(&format!("{}.toml", worker_name(1)))).unwrap();
    let (_, provider) = worker.split_once("[provider.ward]").unwrap();
    let (config, state) = (fleet.path("judge.toml"), fleet.path("judge"));
    let data = "{ digits = { kind = \"digits\", train = 10, test = 10 } }";
    let text = format!(
        "name = \"judge\"\nstate_dir = \"{}\"\ndata = {data}\n[provider.ward]{provider}",
        state.display()
    );
    fs::write(&config, text).unwrap();
    let run_evaluate = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
        command.arg("evaluate").arg("--model").arg(&prompt).arg("--run").arg(fleet.path("run.toml"));
        let output = command.args(["--examples", "500", "--json"]).args(flags).output().unwrap();
        let succeeded = output.status.success();
        (succeeded, String::from_utf8(if succeeded { output.stdout } else { output.stderr }).unwrap())
    };
    let paid = run_evaluate(&["--worker-config", config.to_str().unwrap()]);
    let saved = fleet.path("trained/model.safetensors");
    let network = fleet.path("trained.toml");
    let free =
        run_evaluate(&["--provider", saved.to_str().unwrap(), "--provider-run", network.to_str().unwrap()]);
    assert!(paid.0 && paid == free, "{paid:?}, {free:?}");
    let used = fs::read_to_string(state.join("queries/ward.json")).unwrap();
    assert!(used.contains("\"queries\":100,"), "each held-out example once: {used}");
    let (succeeded, why) = run_evaluate(&[]);
    assert!(!succeeded && why.contains("--worker-config"), "{why}");
}

#[test]
#[ignore = "slow: kills processes"]
fn a_prompt_is_tuned_within_the_budget_though_a_worker_is_killed() {
    let mut fleet = ProcessFleet::new(false);
    let _provider = with_provider(&fleet);
    fleet.start();
    let run = submit(&fleet, ROUNDS);
    wait_until("a round", || (!fleet.metrics(&run).is_empty()).then_some(()));
    fleet.kill_worker(0);
    fleet.start_worker(0);
    let events = fleet.events(&run);
    assert_eq!(
        fleet.run_json(&["run", "show", &run]).unwrap()[0]["state"],
        "finished",
        "{:?}",
        events.last()
    );
    let metrics = fleet.metrics(&run);
    assert_eq!(metrics.len() as u64, ROUNDS);
    assert!(metrics.last().unwrap()["federated_accuracy"].as_f64().unwrap() > 0.5);
    for index in 0..WORKERS {
        let file = fleet.path(&worker_name(index)).join("queries/ward.json");
        let used: serde_json::Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        let used = used["queries"].as_u64().unwrap();
        assert!((ROUNDS * 100..=BUDGET).contains(&used), "{used}");
    }

    evaluate_prompt(&fleet, &run);

    // Each worker would need 100,000 queries plus two mini-batches, and declines before making any.
    let run = submit(&fleet, 1_000);
    wait_until("a worker that declines", || {
        fleet.log("worker-2").contains("100,010 more are needed").then_some(())
    });
    assert!(fleet.metrics(&run).is_empty());
}
