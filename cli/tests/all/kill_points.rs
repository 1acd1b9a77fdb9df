//! Tests that a simulation killed during any file operation of its main thread resumes to the same result.
//!
//! Debian's `strace` kills the process at the n-th system call of a kind, for each n, because a randomly
//! timed kill rarely hits a window of microseconds. It counts per thread, so the first calls of other threads
//! are skipped.

use rustix::process::Signal;
use serde_json::Value;
use std::{collections::BTreeSet, fs, os::unix::process::ExitStatusExt, path::Path, process::Command};

const STARLING: &str = env!("CARGO_BIN_EXE_starling");
const SIMULATE: &str = "simulate run.toml --examples 20 --threads 1 --checkpoint 0 --json --out";
const RUN: &str = "
    name = 'digits'
    rounds = 2
    model = { kind = 'linear' }
    data = { name = 'digits', partition = { kind = 'iid' } }
    simulation = { clients = 3 }
";
/// System calls that modify files. A leading `?` marks those that some architectures lack.
const CALLS: [&str; 10] = [
    "?mkdir",
    "mkdirat",
    "ftruncate",
    "write",
    "pwrite64",
    "?rename",
    "?renameat",
    "renameat2",
    "?unlink",
    "unlinkat",
];

fn require_strace() {
    let traced = Command::new("strace").args(["-o", "/dev/null", "true"]).output();
    assert!(
        traced.is_ok_and(|output| output.status.success()),
        "this test needs strace and permission to trace; install Debian's package strace"
    );
}

/// Runs a simulation to its end. Returns its model digest, its number of metrics records and its file names.
fn finish(folder: &Path, out: &str) -> (Value, usize, BTreeSet<String>) {
    let output =
        Command::new(STARLING).current_dir(folder).args(SIMULATE.split(' ')).arg(out).output().unwrap();
    assert!(output.status.success(), "{out}: {}", String::from_utf8_lossy(&output.stderr));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    let out = folder.join(out);
    let lines = fs::read_to_string(out.join("metrics.jsonl")).unwrap().lines().count();
    let names = fs::read_dir(out).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    // A kill after the summary was written leaves a harmless claim file behind.
    (summary["model_digest"].clone(), lines, names.filter(|name| name != "taken-0").collect())
}

/// Kills a simulation at a system call. Returns false if it exits before reaching that call.
fn kill_at(folder: &Path, out: &str, call: &str, number: usize) -> bool {
    let mut strace = Command::new("strace");
    strace.args(["-f", "-o", "/dev/null", &format!("--trace={call}")]);
    strace.arg(format!("--inject={call}:signal=KILL:when={number}"));
    strace.current_dir(folder).arg(STARLING).args(SIMULATE.split(' ')).arg(out);
    let output = strace.output().unwrap();
    let is_killed = output.status.signal() == Some(Signal::KILL.as_raw());
    assert!(is_killed || output.status.success(), "{out}: {output:?}");
    is_killed
}

fn survives_every_kill(settings: &str) {
    require_strace();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("run.toml"), format!("{RUN}{settings}")).unwrap();
    let undisturbed = finish(folder, "undisturbed");
    assert!(undisturbed.0.is_string());
    let mut kills = 0;
    for call in CALLS {
        for number in 1.. {
            let out = format!("{call}-{number}");
            if !kill_at(folder, &out, call, number) {
                break;
            }
            kills += 1;
            assert_eq!(finish(folder, &out), undisturbed, "{out}");
        }
    }
    assert!(kills > 20, "{kills}");
}

#[test]
#[ignore = "needs strace"]
fn a_simulation_whose_clients_keep_state_survives_kills_between_its_writes() {
    survives_every_kill("algorithm = { kind = 'scaffold' }");
}

#[test]
#[ignore = "needs strace"]
fn a_simulation_without_rounds_survives_kills_between_its_writes() {
    survives_every_kill("async = { kind = 'fedbuff', buffer_size = 2, concurrency = 3 }");
}

#[test]
#[ignore = "needs strace"]
fn a_simulation_of_peers_survives_kills_between_its_writes() {
    survives_every_kill(
        "mode = 'decentralised'\nalgorithm = { kind = 'dfedavg' }\ntopology = { kind = 'ring', nodes = 3 }",
    );
}
