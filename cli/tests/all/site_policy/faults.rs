//! Tests how a site's processes handle a rejected identity, damaged state, a kill and a wrong run file.

use crate::{
    fleet::{ProcessFleet, wait_until},
    peer_fleet::{PeerFleet, starling, text},
};
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use serde_json::Value;
use std::{fs, process::Command};

fn exit_code_and_diagnostics(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn first_worker(fleet: &ProcessFleet) -> Command {
    starling(&["worker", "--config", text(&fleet.path("worker-1.toml"))])
}

fn new_token(fleet: &ProcessFleet) -> String {
    fleet.run_json(&["token", "create", "--name", "worker-1"]).unwrap()[0]["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_rejected_worker_uses_a_new_token_or_exits_with_77() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start_coordinator();
    let start_with = |fleet: &mut ProcessFleet, token: &str| {
        let log = fs::File::create(fleet.path("worker-1.log")).unwrap();
        fleet.workers[0] =
            Some(first_worker(fleet).env("STARLING__TOKEN", token).stderr(log).spawn().unwrap());
        wait_until("the connection", || fleet.is_connected(0).then_some(()));
    };
    let token = new_token(&fleet);
    start_with(&mut fleet, &token);
    fleet.run_json(&["identity", "revoke", "worker", "worker-1"]).unwrap();
    let status = wait_until("the exit", || fleet.workers[0].as_mut().unwrap().try_wait().unwrap());
    let log = fleet.log("worker-1");
    assert_eq!((status.code(), log.matches("token create --name worker-1").count()), (Some(77), 1), "{log}");
    assert!(log.contains("was revoked"), "{log}");

    let token = new_token(&fleet);
    start_with(&mut fleet, &token);
    fleet.kill_worker(0);

    let authority = CertificateAuthority::load(&fleet.path("ca/authority.pem")).unwrap();
    let now = crate::fleet::now_ms() / 1_000;
    let past = ValidityPeriod { from: now - 100, until: now - 10 };
    let expired = IdentityBundle::issue(&authority, Role::Worker, "worker-1", &[], past).unwrap();
    expired.save(&fleet.path("worker-1/identity.pem")).unwrap();
    let (code, log) = exit_code_and_diagnostics(&mut first_worker(&fleet));
    assert!(code == 77 && log.contains("has expired"), "{code}: {log}");

    // The worker's identity is from an authority that the coordinator has replaced.
    let validity = ValidityPeriod::lasting(now, 3_600);
    let old = CertificateAuthority::create("old", validity).unwrap();
    let foreign = IdentityBundle::issue(&old, Role::Worker, "worker-1", &[], validity).unwrap();
    foreign.save(&fleet.path("worker-1/identity.pem")).unwrap();
    fleet.run_json(&["identity", "revoke", "worker", "worker-1"]).unwrap();
    let token = new_token(&fleet);
    start_with(&mut fleet, &token);
}

#[test]
fn an_empty_ledger_or_key_file_stops_a_worker() {
    let fleet = ProcessFleet::new(false);
    fleet.share_secret();
    for name in ["ledger/digits.jsonl", "secure/r-1.record"] {
        let file = fleet.path("worker-1").join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "").unwrap();
        let (code, log) = exit_code_and_diagnostics(&mut first_worker(&fleet));
        assert!(code == 65 && log.contains(name) && log.contains("from a backup"), "{code}: {log}");
        fs::remove_file(file).unwrap();
    }
}

#[test]
fn doctor_warns_about_a_certificate_for_this_machine_only() {
    let fleet = ProcessFleet::new(true);
    let mut doctor = starling(&["doctor", "--coordinator-config", text(&fleet.path("coordinator.toml"))]);
    let mut warns = |listen: &str| {
        let output = doctor.env("STARLING__LISTEN", listen).output().unwrap();
        String::from_utf8(output.stdout).unwrap().contains("warn  coordinator hosts")
    };
    assert_eq!([warns("0.0.0.0:0"), warns("127.0.0.1:0")], [true, false]);
}

#[test]
#[ignore = "slow: starts real processes"]
fn every_command_names_the_line_of_a_run_file_error() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator();
    let assert_line = |last: &str, line: &str| {
        let run = format!(
            "# Comment\nname = 'r'\nrounds = 1\n\ndata = {{ name = 'digits', partition.kind = 'iid' }}\n\n[model]\nkind = 'mlp'\n{last}\n"
        );
        fs::write(fleet.path("run.toml"), run).unwrap();
        let mut command = starling(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(fleet.folder.path()).env("STARLING_COORDINATOR", fleet.url());
        let (code, diagnostics) = exit_code_and_diagnostics(&mut command);
        assert!(code != 0 && diagnostics.contains("run.toml: line 10: "), "{line}: {diagnostics}");
    };
    fs::write(fleet.path("peer.toml"), "name = 'p'\nrun = 'run.toml'\nidentity = 'p.pem'").unwrap();
    for line in [
        "run submit run.toml",
        "simulate run.toml --clients 2 --set local.batch=4 --seeds 0..2",
        "evaluate --model m --run run.toml",
        "peer --config peer.toml",
        "privacy pairwise run.toml",
    ] {
        assert_line("[local]\nlr = -1", line);
        assert_line("\nhiden = [1]", line);
    }
    // These errors are found only once the model is built.
    assert_line("[personal]\ntensors = ['none']", "run submit run.toml");
    assert_line("[personal]\ntensors = ['none']", "simulate run.toml --clients 2 --examples 100");
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_killed_peer_has_one_metrics_line_for_each_round() {
    const ROUNDS: u64 = 60;
    let run = format!(
        "name = 'r'\nmode = 'decentralised'\nrounds = {ROUNDS}\nmodel.kind = 'linear'\n\
         data = {{ name = 'digits', partition.kind = 'iid' }}\nalgorithm.kind = 'dfedavg'\nlocal.steps = 4\n\
         topology = {{ kind = 'ring', nodes = 3, evict_after_s = 600 }}\n"
    );
    let mut fleet = PeerFleet::start(&run, 3);
    let file = fleet.path("peer-2/metrics.jsonl");
    let lines = || -> Vec<Value> {
        let text = fs::read_to_string(&file).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    for written in [3, 15, 30] {
        wait_until("more rounds", || (lines().len() >= written).then_some(()));
        fleet.kill(2);
        fleet.launch(2);
    }
    wait_until("the last round", || lines().pop().filter(|line| line["round"] == ROUNDS - 1));
    let rounds: Vec<u64> = lines().iter().map(|line| line["round"].as_u64().unwrap()).collect();
    assert_eq!(rounds, (0..ROUNDS).collect::<Vec<_>>());
    assert!(lines().iter().all(|line| line["train_loss"].is_f64()));
}
