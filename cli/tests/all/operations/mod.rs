//! Tests of an operator's routine and emergency tasks: deleting runs, restoring backups, probing health and
//! using outside gRPC clients.

mod audit;
mod deletion;
mod full_disk;
mod recovery;
mod reflection;
mod sites;
mod start_up;
mod unloadable_runs;

use crate::fleet::{ProcessFleet, terminate};
use serde_json::Value;
use std::{fs, process::Command};

fn starling() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.env_remove("STARLING_IDENTITY");
    command
}

/// Runs a command to its end. Returns its exit code, and its standard output followed by its standard error.
fn outcome(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Submits a run file with further arguments, and returns the run's id.
fn submit(fleet: &ProcessFleet, text: &str, more: &[&str]) -> String {
    let file = fleet.path("submitted.toml");
    fs::write(&file, text).unwrap();
    let submitted = fleet.run_json(&[&["run", "submit", file.to_str().unwrap()], more].concat()).unwrap();
    submitted[0]["id"].as_str().unwrap().to_owned()
}

/// Submits a run that needs no worker to get its initial model, and then waits.
fn submit_waiting(fleet: &ProcessFleet, name: &str) -> String {
    let text =
        format!("name = '{name}'\nrounds = 1\nmodel = {{ kind = 'linear' }}\ndata = {{ name = 'digits' }}");
    submit(fleet, &text, &[])
}

/// Exports a run's model and returns its digest.
fn export(fleet: &ProcessFleet, run: &str) -> Result<Value, String> {
    let file = fleet.path("exported.safetensors");
    let exported = fleet.run_json(&["run", "export", run, "--force", "--to", file.to_str().unwrap()])?;
    Ok(exported[0]["digest"].clone())
}

fn stop_coordinator(fleet: &mut ProcessFleet) {
    assert!(terminate(fleet.coordinator.take().unwrap()).success());
}

/// Replaces the folder `to` with a copy of the folder `from`.
fn copy_folder(fleet: &ProcessFleet, from: &str, to: &str) {
    let _ = fs::remove_dir_all(fleet.path(to));
    assert!(
        Command::new("cp").arg("-a").arg(fleet.path(from)).arg(fleet.path(to)).status().unwrap().success()
    );
}

/// Adds top-level keys to a configuration file.
fn configure(fleet: &ProcessFleet, file: &str, keys: &str) {
    let text = fs::read_to_string(fleet.path(file)).unwrap();
    fs::write(fleet.path(file), format!("{keys}\n{text}")).unwrap();
}
