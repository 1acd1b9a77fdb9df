//! Tests `starling run delete` and the retention period.

use super::{configure, copy_folder, export, outcome, starling, stop_coordinator, submit, submit_waiting};
use crate::fleet::{ProcessFleet, WORKERS, daemon, wait_until};
use serde_json::Value;
use std::{collections::BTreeSet, fs, os::unix::process::ExitStatusExt, process::Command};

const PLAIN: &str = "name = 'plain'
rounds = 2
model = { kind = 'linear' }
data = { name = 'digits' }
local = { steps = 1 }
cohort = { min_workers = 3, min_updates = 2 }
evaluation = { every = 0 }
";

const PRIVATE: &str = "name = 'private'
rounds = 2
model = { kind = 'linear' }
data = { name = 'digits' }
local = { steps = 1 }
cohort = { population = 3, min_workers = 3 }
evaluation = { every = 0 }
average = { ema = { decay = 0.5 } }
[privacy]
unit = 'client'
adjacency = 'zero_out'
mechanism = 'central_gaussian'
clip_norm = 1.0
clipping = 'flat'
epsilon = 20
delta = 1e-3
sampling = { kind = 'poisson', rate = 0.999 }
stop = 'schedule'
";

/// A run that waits for more workers than there are.
const WAITING: &str = "name = 'heir'\nrounds = 1\nmodel = { kind = 'linear' }\ndata = { name = 'digits' }\ncohort = { min_workers = 9 }";

fn run_ids(fleet: &ProcessFleet) -> Vec<String> {
    let runs = fleet.run_json(&["run", "list"]).unwrap();
    runs.iter().map(|run| run["id"].as_str().unwrap().to_owned()).collect()
}

fn vector_files(fleet: &ProcessFleet) -> BTreeSet<String> {
    let entries = fs::read_dir(fleet.path("coordinator/vectors")).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns the audit entries with this action. The command also verifies the hash chain.
fn audited(fleet: &ProcessFleet, action: &str) -> Vec<Value> {
    fleet.run_json(&["audit"]).unwrap().into_iter().filter(|entry| entry["action"] == action).collect()
}

fn ledger(fleet: &ProcessFleet) -> Vec<Value> {
    fleet.run_json(&["privacy", "ledger", "show", "digits"]).unwrap()
}

#[test]
#[ignore = "slow: starts real processes"]
fn deleting_a_run_frees_its_files_and_keeps_the_ledger_and_the_audit_log() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start();
    let run = submit(&fleet, PRIVATE, &[]);
    fleet.events(&run);
    let heir = submit(&fleet, WAITING, &["--from", &run]);
    let (model, spent) = (export(&fleet, &heir).unwrap(), ledger(&fleet));
    let refused = fleet.run_json(&["run", "delete", &heir]).unwrap_err();
    assert!(refused.contains("has not ended; cancel it first"), "{refused}");

    let token = fleet.run_json(&["token", "create", "--role", "observer", "--name", "reader"]).unwrap();
    let observer = fleet.path("reader.pem");
    let mut enrol = starling();
    enrol.args(["identity", "enrol", "--coordinator", &fleet.url(), "--to"]).arg(&observer);
    assert_eq!(outcome(enrol.env("STARLING__TOKEN", token[0]["token"].as_str().unwrap())).0, Some(0));
    let mut delete = starling();
    delete.args(["run", "delete", &run, "--coordinator", &fleet.url(), "--identity"]).arg(observer);
    assert_eq!(outcome(&mut delete).0, Some(77), "an observer may not delete");

    let before = vector_files(&fleet);
    let deleted = fleet.run_json(&["run", "delete", "private"]).unwrap().remove(0);
    let after = vector_files(&fleet);
    assert_eq!(after, BTreeSet::from([model.as_str().unwrap().to_owned()]), "the shared model stays");
    let bytes = fs::metadata(fleet.path("coordinator/vectors").join(after.first().unwrap())).unwrap().len();
    assert!(before.len() > 1 && deleted["freed_bytes"] == (before.len() as u64 - 1) * bytes, "{deleted}");
    assert!(fleet.run_json(&["run", "delete", &run]).unwrap_err().contains("no run"));

    // Reconnecting workers report the deleted run, which must not be charged again.
    stop_coordinator(&mut fleet);
    fleet.start_coordinator();
    wait_until("all workers", || (0..WORKERS).all(|index| fleet.is_connected(index)).then_some(()));
    assert_eq!((run_ids(&fleet), export(&fleet, &heir).unwrap()), (vec![heir], model));
    assert_eq!((ledger(&fleet), audited(&fleet, "restored")), (spent, vec![]));
    assert_eq!(audited(&fleet, "submitted")[0]["subject"], run);
    let entry = &audited(&fleet, "deleted")[0];
    assert!(entry["subject"] == run && entry["who"].as_str().unwrap().starts_with("operator"), "{entry}");
}

#[test]
#[ignore = "slow: starts real processes"]
fn unlearning_still_knows_who_contributed_to_a_deleted_ancestor() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start();
    let parent = submit(&fleet, PLAIN, &[]);
    fleet.events(&parent);
    let child = submit(&fleet, PLAIN, &["--from", &parent]);
    fleet.events(&child);
    fleet.kill_worker(1);
    wait_until("the lost worker", || (!fleet.is_connected(1)).then_some(()));
    let retraining = fleet.run_json(&["run", "forget", &parent, "--worker", "worker-1", "--yes"]).unwrap();
    let refused = fleet.run_json(&["run", "delete", &parent]).unwrap_err();
    assert!(refused.contains("is being retrained"), "{refused}");
    fleet.run_json(&["run", "cancel", retraining[0]["replacement"]["id"].as_str().unwrap()]).unwrap();
    fleet.run_json(&["run", "delete", &parent]).unwrap();
    let refused =
        fleet.run_json(&["run", "forget", &child, "--worker", "worker-1", "--dry-run"]).unwrap_err();
    assert!(refused.contains("contributed and which was deleted"), "{refused}");
}

#[test]
#[ignore = "slow: waits for the retention period"]
fn the_retention_period_deletes_only_runs_that_have_ended() {
    let mut fleet = ProcessFleet::new(false);
    configure(&fleet, "coordinator.toml", "retention_s = 2");
    fleet.start_coordinator();
    let [paused, ended] = ["paused", "ended"].map(|name| submit_waiting(&fleet, name));
    fleet.run_json(&["run", "pause", &paused]).unwrap();
    let cancelled_ms = crate::fleet::now_ms();
    fleet.run_json(&["run", "cancel", &ended]).unwrap();
    wait_until("the deletion", || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        (run_ids(&fleet) == [paused.as_str()]).then_some(())
    });
    export(&fleet, &paused).unwrap();
    let entry = &audited(&fleet, "deleted")[0];
    assert!(entry["who"] == "-" && entry["outcome"].as_str().unwrap().contains("retention_s"), "{entry}");
    assert!(entry["time_ms"].as_u64().unwrap() >= cancelled_ms + 2_000, "{entry}");
}

/// Source of a preload library. Once the file `KILL_ARMED` exists, it kills the process just before its
/// `KILL_AT`-th write, sync, truncation, rename or unlink, counted over all threads.
const KILLER: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

static int calls;

static void count(void) {
    if (access(getenv("KILL_ARMED"), F_OK) == 0 && __sync_add_and_fetch(&calls, 1) == atoi(getenv("KILL_AT"))) {
        kill(getpid(), SIGKILL);
        pause();
    }
}

#define WRAP(result, name, parameters, arguments) \
    result name parameters { count(); return ((result (*) parameters)dlsym(RTLD_NEXT, #name)) arguments; }

WRAP(ssize_t, pwrite64, (int file, const void *bytes, size_t length, off64_t at), (file, bytes, length, at))
WRAP(int, ftruncate64, (int file, off64_t length), (file, length))
WRAP(int, fdatasync, (int file), (file))
WRAP(int, fsync, (int file), (file))
WRAP(int, rename, (const char *from, const char *to), (from, to))
WRAP(int, unlink, (const char *path), (path))
"#;

#[test]
#[ignore = "slow: kills processes"]
fn a_kill_during_a_deletion_harms_no_other_run() {
    kill_deletions(5);
}

#[test]
#[ignore = "slow: kills processes"]
fn a_kill_at_any_write_of_a_deletion_harms_no_other_run() {
    kill_deletions(1);
}

/// Kills a deletion at every `stride`-th write, and at each of the writes around its commit.
fn kill_deletions(stride: u32) {
    let mut fleet = ProcessFleet::new(false);
    let (source, library, armed) = (fleet.path("kill.c"), fleet.path("kill.so"), fleet.path("armed"));
    fs::write(&source, KILLER).unwrap();
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").status();
    assert!(built.expect("Rust links with cc").success());
    fleet.start();
    let [other, victim] = [PLAIN, PRIVATE].map(|text| submit(&fleet, text, &[]));
    let [other_events, victim_events] = [&other, &victim].map(|run| fleet.events(run));
    (0..WORKERS).for_each(|index| fleet.kill_worker(index));
    let heir = submit(&fleet, WAITING, &["--from", &victim]);
    let models = |fleet: &ProcessFleet| [&other, &heir].map(|run| export(fleet, run).unwrap());
    let (want, spent, all_files) = (models(&fleet), ledger(&fleet), vector_files(&fleet));
    let needed: BTreeSet<String> = want.iter().map(|digest| digest.as_str().unwrap().to_owned()).collect();
    stop_coordinator(&mut fleet);
    copy_folder(&fleet, "coordinator", "before");

    let (mut kept, mut finished_at_start) = (BTreeSet::new(), BTreeSet::new());
    let (mut kill_at, mut step) = (1_u32, stride);
    loop {
        copy_folder(&fleet, "before", "coordinator");
        let mut command = daemon(starling(), "coordinator", &fleet.path("coordinator"));
        command.env("LD_PRELOAD", &library).env("KILL_ARMED", &armed).env("KILL_AT", kill_at.to_string());
        let mut coordinator = command.spawn().unwrap();
        wait_until("the coordinator", || fleet.run_json(&["run", "list"]).ok());
        fs::write(&armed, "").unwrap();
        let is_complete = fleet.run_json(&["run", "delete", &victim]).is_ok();
        coordinator.kill().unwrap();
        assert_eq!(coordinator.wait().unwrap().signal(), Some(9));
        fs::remove_file(&armed).unwrap();
        let left = vector_files(&fleet);

        fleet.start_coordinator();
        let is_kept = run_ids(&fleet).contains(&victim);
        if is_kept {
            assert_eq!(
                (fleet.events(&victim), vector_files(&fleet)),
                (victim_events.clone(), all_files.clone())
            );
            kept.insert(kill_at);
        } else {
            assert_eq!(vector_files(&fleet), needed, "kill {kill_at}");
            finished_at_start.extend((left != needed).then_some(kill_at));
        }
        assert_eq!(audited(&fleet, "deleted").len(), usize::from(!is_kept), "kill {kill_at}");
        assert_eq!((models(&fleet), ledger(&fleet)), (want.clone(), spent.clone()), "kill {kill_at}");
        assert_eq!(fleet.events(&other), other_events, "kill {kill_at}");
        fleet.kill_coordinator();
        assert!(!(is_complete && is_kept), "a confirmed deletion is durable");
        if finished_at_start.len() > 1 {
            step = stride;
        }
        if !is_kept && step > 1 && finished_at_start.len() <= 1 {
            // This kill came after the commit, so go back to the writes that were skipped.
            (kill_at, step) = (kill_at.saturating_sub(step), 1);
        } else if is_complete {
            break;
        }
        kill_at += step;
    }
    println!("{kill_at} writes: {kept:?} kept the run, {finished_at_start:?} were finished at start");
    assert!(!kept.is_empty() && finished_at_start.len() > 1, "kills must hit both sides of the commit");
}
