//! Signed runs and their approval, with the commands that submitters and site owners type.

use crate::fleet::{ProcessFleet, wait_until, worker_name};
use serde_json::Value;
use std::{fmt::Write, fs, process::Command};

const RUN: &str = "name = 'ward'\nrounds = 2\nmodel = { kind = 'linear' }\ndata = { name = 'ward', predicts = 'classes' }\n\
                   cohort = { min_workers = 2, min_updates = 2 }\nhistory = { every = 1 }\n\
                   evaluation = { federated = true, central = false }\n";

/// Runs a command in the fleet's folder. Returns its exit code and all that it prints.
fn starling(fleet: &ProcessFleet, line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.current_dir(fleet.folder.path()).env("STARLING_COORDINATOR", fleet.url());
    let output = command.args(line.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn ok(fleet: &ProcessFleet, line: &str) -> String {
    let (code, text) = starling(fleet, line);
    assert_eq!(code, 0, "{line}: {text}");
    text
}

fn await_text(fleet: &ProcessFleet, line: &str, part: &str) -> String {
    wait_until(part, || Some(starling(fleet, line).1).filter(|text| text.contains(part)))
}

/// Two sites with tables that accept only this submitter. The first one also approves each run.
fn start_sites(fleet: &mut ProcessFleet, submitter: &str) {
    fleet.start_coordinator();
    for (index, runs) in ["approved", "all"].into_iter().enumerate() {
        let name = worker_name(index);
        let mut table = "crp,age,diagnosis\n".to_owned();
        for row in index..index + 100 {
            writeln!(table, "{}.5,{}.5,{}", row % 17, row % 50, ["benign", "malignant"][row % 3 % 2])
                .unwrap();
        }
        let (config, csv) = (fleet.path(&format!("{name}.toml")), fleet.path(&format!("{name}.csv")));
        fs::write(&csv, table).unwrap();
        let text = fs::read_to_string(&config).unwrap();
        let text = format!(
            "{}[data.ward]\nkind = 'table'\npath = '{}'\n[policy]\nruns = '{runs}'\nsubmitters = ['{submitter}']\n",
            text.split("share").next().unwrap(),
            csv.display()
        );
        fs::write(config, text).unwrap();
        fleet.start_worker(index);
    }
    wait_until("both workers", || (fleet.is_connected(0) && fleet.is_connected(1)).then_some(()));
}

fn approve(fleet: &ProcessFleet, run: &str) {
    let request = await_text(fleet, "worker pending --config worker-1.toml --json", run);
    let request: Value = serde_json::from_str(&request).unwrap();
    assert_eq!(request["submitter"]["listed"], true);
    let approved =
        ok(fleet, &format!("worker approve {} --config worker-1.toml", request["id"].as_str().unwrap()));
    assert_eq!(approved, format!("approved run {run}\n"));
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_signed_run_is_reviewed_approved_and_extended() {
    let mut fleet = ProcessFleet::new(false);
    let anna = ok(&fleet, "run key create --to anna.pem");
    assert_eq!(ok(&fleet, "run key show anna.pem"), anna);
    assert_eq!(starling(&fleet, "run key create --to anna.pem").0, 73);
    ok(&fleet, "run key create --to eve.pem");
    start_sites(&mut fleet, anna.trim());
    fs::write(fleet.path("run.toml"), RUN).unwrap();

    ok(&fleet, "run submit run.toml");
    await_text(
        &fleet,
        "run list",
        "refused by worker-1, worker-2 (worker-1: this site takes part only in signed",
    );
    ok(&fleet, "run sign ward-1 run.toml --signing-key eve.pem");
    await_text(&fleet, "run show ward-1", "has not listed");
    assert_eq!(ok(&fleet, "worker pending --config worker-1.toml"), "no runs wait for approval\n");
    ok(&fleet, "run cancel ward-1");

    ok(&fleet, "run submit run.toml --signing-key anna.pem");
    let waiting = "waiting for approval by the owners of worker-1";
    await_text(&fleet, "run list --json", waiting);
    assert!(fleet.page("/").contains(waiting));
    let shown = fleet.run_json(&["run", "show", "ward-2"]).unwrap().remove(0);
    assert_eq!(shown["approvals"][0]["state"], "pending");
    let text = ok(&fleet, "worker pending --config worker-1.toml");
    for part in [anna.trim(), "worker-1.csv", "Statistics", "up to 2 rounds", "Scores", "worker approve"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(starling(&fleet, "worker approve ward-2 --config worker-1.toml").0, 64);
    assert_eq!(starling(&fleet, "worker approve 0123 --config worker-1.toml").0, 66);
    // The signature is stored with the run.
    fleet.kill_coordinator();
    fleet.start_coordinator();
    approve(&fleet, "ward-2");
    let log = ok(&fleet, "run watch ward-2");
    assert!(log.contains("worker-1 accepted the run") && log.contains("agree on their data"), "{log}");

    fs::write(fleet.path("other.toml"), RUN.replace("rounds = 2", "rounds = 3\nseed = 5")).unwrap();
    let (code, text) = starling(&fleet, "run sign ward-2 other.toml --signing-key anna.pem");
    assert!(code == 64 && text.contains("`seed` = 0"), "{text}");
    fs::write(fleet.path("run.toml"), RUN.replace("rounds = 2", "rounds = 3")).unwrap();
    ok(&fleet, "run sign ward-2 run.toml --signing-key anna.pem");
    ok(&fleet, "run extend ward-2 --rounds 1");
    approve(&fleet, "ward-2");
    assert!(ok(&fleet, "run watch ward-2").contains("finished: 3 rounds"));

    // A run that continues another one inherits its schema.
    ok(&fleet, "run submit run.toml --from ward-2 --signing-key anna.pem");
    await_text(&fleet, "worker pending --config worker-1.toml", "Label column: \"diagnosis\"");
    assert_eq!(ok(&fleet, "worker refuse ward-3 --config worker-1.toml"), "refused run ward-3\n");
    await_text(&fleet, "run list", "refused by worker-1 (this site's owner has refused the run)");
    assert!(ok(&fleet, "worker pending --all --config worker-1.toml").contains("Run ward-3: refused"));
}
