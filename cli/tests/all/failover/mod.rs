//! Tests takeovers between two coordinators, and outages of PostgreSQL and SeaweedFS, with real processes.

mod administration;
mod cluster;
mod proxy;

use crate::{
    fleet::{ProcessFleet, WORKERS, starling, wait_until},
    relayed::{ChildGuard, Region},
};
use cluster::{Cluster, NAMES};
use proxy::{
    COMMIT,
    CommitStep::{self, Reply, Request},
    DELETION, MARK, Stage, UPLOAD,
};
use serde_json::Value;
use std::{collections::BTreeMap, fs};

/// Enough for every fault, although deletions may lag some rounds behind.
const ROUNDS: u64 = 48;
/// The steps of every commit. A private one also writes the commit mark before its result leaves.
const STEPS: [CommitStep; 5] =
    [Request(UPLOAD), Reply(UPLOAD), Request(COMMIT), Reply(COMMIT), Request(DELETION)];

fn submit_private(fleet: &ProcessFleet, rounds: u64) -> Result<String, String> {
    let text = format!(
        "name = 'private'\nrounds = {rounds}\nmodel.kind = 'linear'\ndata.name = 'digits'\nlocal.steps = 2\n\
         cohort = {{ population = 3, min_workers = 3 }}\nevaluation.every = 0\n\
         [privacy]\nunit = 'client'\nadjacency = 'zero_out'\nmechanism = 'central_gaussian'\nclip_norm = 1.0\n\
         noise_multiplier = 3.0\ndelta = 1e-3\nsampling.kind = 'everyone'\n"
    );
    let file = fleet.path("private.toml");
    fs::write(&file, text).unwrap();
    Ok(fleet.run_json(&["run", "submit", file.to_str().unwrap()])?[0]["id"].as_str().unwrap().to_owned())
}

/// How a leader fails.
#[derive(Clone, Copy)]
enum Failure {
    /// The leader is killed and loses its disk.
    Destroyed,
    /// The leader continues its step after the takeover.
    Suspended,
}

fn both_failures_at(steps: &[CommitStep]) -> Vec<(CommitStep, Failure)> {
    steps.iter().flat_map(|&step| [(step, Failure::Destroyed), (step, Failure::Suspended)]).collect()
}

/// Makes one leader after another fail during the run that `submit` starts. Returns the finished run.
fn fail_leaders(
    cluster: &mut Cluster,
    failures: &[(CommitStep, Failure)],
    submit: impl Fn(&ProcessFleet) -> String,
) -> String {
    for &(step, _) in failures {
        cluster.proxy.plan(&[step]);
    }
    let run = submit(&cluster.fleet);
    let watch = ChildGuard(cluster.fleet.watch(&run));
    for &(step, failure) in failures {
        let leader = cluster.await_held(step);
        match failure {
            Failure::Destroyed => cluster.destroy(leader),
            Failure::Suspended => cluster.suspend(leader),
        }
    }
    assert_watched_models_are_committed(&cluster.fleet, &run, watch);
    run
}

/// Checks that an operator who watched the whole run saw each round once, with the model that the store has.
fn assert_watched_models_are_committed(fleet: &ProcessFleet, run: &str, mut watch: ChildGuard) {
    assert!(wait_until("the end of the run", || watch.0.try_wait().unwrap()).success());
    let commits = fleet.watched().into_iter().filter(|event| event["event"] == "round_committed");
    assert_eq!(commits.map(|mut event| event["model_digest"].take()).collect::<Vec<_>>(), fleet.digests(run));
}

fn charged_releases(fleet: &ProcessFleet) -> Option<u64> {
    fleet.run_json(&["privacy", "ledger", "show", "digits"]).ok()?[0]["releases"].as_u64()
}

fn assert_charged_once(fleet: &ProcessFleet, run: &str, rounds: u64) {
    assert_eq!((charged_releases(fleet), fleet.digests(run).len() as u64), (Some(rounds), rounds));
    let mut entries = BTreeMap::<u64, u64>::new();
    for entry in fleet.run_json(&["audit"]).unwrap() {
        assert_ne!(entry["action"], "restored", "a takeover is not a restore");
        let text = entry["outcome"].as_str().and_then(|text| text.strip_prefix("ok: release "));
        if let Some((release, _)) = text.and_then(|text| text.split_once(" committed and charged")) {
            *entries.entry(release.parse().unwrap()).or_default() += 1;
        }
    }
    assert_eq!(entries.into_values().collect::<Vec<_>>(), vec![1; rounds as usize]);
}

/// Finishes a run on the embedded store, migrates it, and checks that nothing was lost. Returns the run's digests.
fn migrate_after(cluster: &mut Cluster, run: &str) -> Vec<String> {
    let before = (cluster.fleet.events(run), cluster.fleet.results(run));
    let query = |cluster: &Cluster, line: &str| -> Vec<Value> {
        cluster.fleet.run_json(&line.split(' ').collect::<Vec<_>>()).unwrap()
    };
    query(cluster, "project create cardio --site a --dataset heart --allowance heart=1,1e-5");
    query(cluster, "project add-member cardio ada --role lead");
    let teams = |cluster: &Cluster| {
        let runs = query(cluster, "run list");
        (
            query(cluster, "project list"),
            ["submitter", "submitted_ms"].map(|key| runs[0].get(key).unwrap().clone()),
        )
    };
    let (audit, projects): (Vec<Value>, _) = (cluster.fleet.run_json(&["audit"]).unwrap(), teams(cluster));
    cluster.migrate();
    assert_eq!(teams(cluster), projects);
    assert_eq!((cluster.fleet.events(run), cluster.fleet.results(run)), before);
    assert!(cluster.fleet.run_json(&["audit"]).unwrap().starts_with(&audit));
    before.1
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_masked_run_keeps_its_digests_through_takeovers_at_each_commit_step() {
    let mut cluster = Cluster::new();
    let _region = Region::start(&mut cluster.fleet);
    let submit = |fleet: &ProcessFleet| fleet.submit_with(ROUNDS, 2, "[secure]\n");
    let first = submit(&cluster.fleet);
    let undisturbed = migrate_after(&mut cluster, &first);
    let run = fail_leaders(&mut cluster, &both_failures_at(&STEPS), submit);
    assert_eq!(cluster.fleet.results(&run), undisturbed);
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_takeover_at_any_commit_step_loses_no_round_and_charges_none_twice() {
    // A suspended leader tries to commit or delete after it was replaced.
    let failures = [
        (Request(DELETION), Failure::Suspended),
        (Request(UPLOAD), Failure::Destroyed),
        (Reply(UPLOAD), Failure::Suspended),
        (Request(COMMIT), Failure::Suspended),
        (Reply(COMMIT), Failure::Destroyed),
        (Request(MARK), Failure::Destroyed),
        (Reply(MARK), Failure::Suspended),
    ];
    check_private_takeovers(&failures, 20);
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn private_releases_are_charged_once_through_takeovers_at_each_commit_step() {
    let steps = [&STEPS[..], &[Request(MARK), Reply(MARK)]].concat();
    check_private_takeovers(&both_failures_at(&steps), ROUNDS);
}

fn check_private_takeovers(failures: &[(CommitStep, Failure)], rounds: u64) {
    let mut cluster = Cluster::new();
    cluster.start_both();
    (0..WORKERS).for_each(|index| cluster.fleet.start_worker(index));
    let run = fail_leaders(&mut cluster, failures, |fleet| submit_private(fleet, rounds).unwrap());
    assert_charged_once(&cluster.fleet, &run, rounds);
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn runs_survive_restarts_of_both_stores_and_a_failed_cache_disk() {
    const ROUNDS: u64 = 16;
    let mut cluster = Cluster::new();
    cluster.fleet.start();
    let first = cluster.fleet.submit(ROUNDS, 2);
    let undisturbed = migrate_after(&mut cluster, &first);
    assert!(cluster.command("doctor --coordinator-config b.toml").contains("object storage answer"));
    for is_private in [false, true] {
        let steps = [Reply(COMMIT), Request(COMMIT), Request(UPLOAD), Reply(COMMIT)];
        cluster.proxy.plan(&steps);
        let fleet = &cluster.fleet;
        let run = if is_private { submit_private(fleet, ROUNDS).unwrap() } else { fleet.submit(ROUNDS, 2) };
        let watch = ChildGuard(fleet.watch(&run));

        // The leader must find out that a commit without a reply has succeeded.
        let leader = cluster.await_held(steps[0]);
        cluster.proxy.disconnect();
        cluster.proxy.release(leader, Stage::Elected);

        let leader = cluster.await_held(steps[1]);
        cluster.servers.kill_database();
        cluster.proxy.release(leader, Stage::Elected);
        cluster.servers.start_database();

        let leader = cluster.await_held(steps[2]);
        cluster.servers.kill_objects();
        cluster.proxy.release(leader, Stage::Elected);
        cluster.servers.start_objects();

        // The leader stays alive and keeps its lease, but cannot write vectors.
        let leader = cluster.await_held(steps[3]);
        fs::rename(fleet.path(NAMES[leader]), fleet.path(&run)).unwrap();
        cluster.proxy.release(leader, Stage::Standby);

        assert_watched_models_are_committed(fleet, &run, watch);
        // A leader hands over only to a standby whose disk works.
        fs::create_dir_all(fleet.path(NAMES[leader])).unwrap();
        if is_private {
            assert_charged_once(fleet, &run, ROUNDS);
        } else {
            assert_eq!(fleet.results(&run), undisturbed);
        }
    }
    // The finished runs are not in the new leader's cache.
    let folder = cluster.fleet.path("backup");
    let backup = || cluster.fleet.run_json(&["backup", "--to", folder.to_str().unwrap()]);
    let saved = backup().unwrap().remove(0);
    assert_eq!(saved["new_vectors"], saved["vectors"]);
    fs::remove_dir_all(&folder).unwrap();
    cluster.servers.kill_objects();
    assert!(backup().is_err() && !folder.join("starling.redb").exists());
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_database_rollback_blocks_private_runs_until_the_sites_report() {
    let mut cluster = Cluster::new();
    cluster.start_both();
    (0..WORKERS).for_each(|index| cluster.fleet.start_worker(index));
    cluster.fleet.events(&submit_private(&cluster.fleet, 2).unwrap());
    let copied = cluster.servers.unprivileged("pg_basebackup").args(["-Dearlier", "-cfast", "-N"]).status();
    assert!(copied.unwrap().success());
    cluster.fleet.events(&submit_private(&cluster.fleet, 3).unwrap());
    (0..WORKERS).for_each(|index| cluster.fleet.kill_worker(index));

    // The coordinators keep running, as they would if an outdated replica were promoted.
    cluster.servers.kill_database();
    fs::remove_dir_all(cluster.servers.path("database")).unwrap();
    fs::rename(cluster.servers.path("earlier"), cluster.servers.path("database")).unwrap();
    cluster.servers.start_database();
    wait_until("the refusal", || {
        submit_private(&cluster.fleet, 1).unwrap_err().contains("ledger reconcile").then_some(())
    });
    assert_eq!(charged_releases(&cluster.fleet), Some(2));

    (0..WORKERS).for_each(|index| cluster.fleet.start_worker(index));
    wait_until("reconciliation", || cluster.fleet.run_json(&["privacy", "ledger", "reconcile"]).ok());
    assert_eq!(charged_releases(&cluster.fleet), Some(5));
    submit_private(&cluster.fleet, 1).unwrap();

    // The lost database's leader did not stop cleanly.
    cluster.command("store confirm copy --config a.toml --force");
    wait_until("a leader", || cluster.fleet.run_json(&["run", "list"]).ok());
    assert!(cluster.command("doctor --coordinator-config b.toml").contains("object storage answer"));
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_coordinator_whose_settings_differ_from_the_leaders_does_not_start() {
    let mut cluster = Cluster::new();
    cluster.start(0);
    wait_until("a leader", || cluster.fleet.run_json(&["run", "list"]).ok());
    cluster.command("ca init --dir other");
    let file = cluster.fleet.path("b.toml");
    let text = fs::read_to_string(&file).unwrap();
    let with_budget = format!("{text}[budgets]\ndigits = {{ epsilon = 0.01, delta = 1e-5 }}\n");
    let authority = text.split(['"', '\'']).find(|value| value.ends_with("authority.pem")).unwrap();
    for (changed, cause) in [
        (with_budget.clone(), "`[budgets]` differs"),
        (
            text.replace(authority, cluster.fleet.path("other/authority.pem").to_str().unwrap()),
            "`tls.authority` differs",
        ),
        (text.split_once("[store]").unwrap().0.to_owned(), "the cache of a shared store"),
    ] {
        fs::write(&file, changed).unwrap();
        for command in [["doctor", "--coordinator-config"], ["coordinator", "--config"]] {
            let output = starling().args(command).arg(&file).output().unwrap();
            let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(!output.status.success() && printed.contains(cause), "{cause}: {printed}");
        }
    }

    // The settings can change once all coordinators have stopped.
    cluster.coordinators[0] = None;
    cluster.servers.sql("UPDATE test.lease SET expires = '-infinity'");
    fs::write(&file, with_budget).unwrap();
    cluster.start(1);
    wait_until("a leader", || cluster.fleet.run_json(&["run", "list"]).ok());
    assert!(submit_private(&cluster.fleet, 9).unwrap_err().contains("budget"));
}
