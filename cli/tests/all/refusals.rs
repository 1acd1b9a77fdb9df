//! Tests the exit codes and advice that accompany fatal errors.

use crate::fleet::{ProcessFleet, spawn, wait_until};
use std::process::Command;

#[test]
fn a_worker_whose_token_is_refused_says_that_it_has_no_permission() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start_coordinator();
    let token = fleet.run_json(&["token", "create", "--name", "somebody-else"]).unwrap()[0]["token"].clone();
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.arg("worker").arg("--config").arg(fleet.path("worker-1.toml"));
    command.env("STARLING__TOKEN", token.as_str().unwrap());
    let mut worker = spawn(command, &fleet.path("worker-1.log"));
    let ended = wait_until("the worker's end", || worker.try_wait().unwrap());
    assert_eq!(ended.code(), Some(77), "{}", fleet.log("worker-1"));
}

#[test]
fn a_health_check_on_a_tls_port_points_to_the_health_address() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start_coordinator();
    let url = fleet.url();
    let address = url.strip_prefix("https://").unwrap();
    let asked = Command::new(env!("CARGO_BIN_EXE_starling")).args(["health", address]).output().unwrap();
    let stderr = String::from_utf8(asked.stderr).unwrap();
    assert_eq!(asked.status.code(), Some(69), "{stderr}");
    assert!(stderr.contains("expected the address under `health`") && !stderr.contains("http2"), "{stderr}");
}
