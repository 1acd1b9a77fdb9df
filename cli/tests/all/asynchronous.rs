//! Tests asynchronous runs with real processes: killing the coordinator with a partly filled buffer, workers
//! of different speeds, and reproducing the models exactly from the event log.

use crate::fleet::{ProcessFleet, WORKERS, wait_until};
use algorithms::{
    MODEL, RoundMetadata, Vector, Vectors,
    fold::{UploadMetadata, accumulators, fold_into},
    staleness::fedasync_change,
};
use data::{DataSource, Split};
use engine::Model;
use proto::digest::Digest;
use serde_json::Value;
use simulation::training::{ClientShards, LocalWork, train_locally};
use spec::{AsyncSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

const ROUNDS: u64 = 40;
/// Enough local epochs for the run to outlast all kills.
const LONG: u32 = 200;

/// The first worker has most of the data, and trains several times as long as the last.
fn spec(epochs: u32, section: &str) -> String {
    format!(
        "name = \"async\"\nrounds = {ROUNDS}\nseed = 5\nmodel = {{ kind = \"mlp\", hidden = [16] }}\n\
         data = {{ name = \"digits\", partition = {{ kind = \"size\", exponent = 1.5 }} }}\n\
         local = {{ epochs = {epochs}, batch = 10, lr = 0.05, lr_decay = 0.99 }}\n\
         cohort = {{ min_workers = {WORKERS}, rejoin_s = 120 }}\n[async]\n{section}\n"
    )
}

fn submit(fleet: &ProcessFleet, text: &str) -> String {
    let file = fleet.path("run.toml");
    fs::write(&file, text).unwrap();
    let made = fleet.run_json(&["run", "submit", file.to_str().unwrap()]).unwrap();
    made[0]["id"].as_str().unwrap().to_owned()
}

/// An update as recorded in the event log.
#[derive(Debug, Clone)]
struct Update {
    worker: String,
    version: u64,
    staleness: u64,
    examples: u64,
    digest: String,
}

/// Extracts the updates of each committed version from the event log.
fn updates(events: &[Value]) -> BTreeMap<u64, Vec<Update>> {
    let mut all: BTreeMap<u64, Vec<Update>> = BTreeMap::new();
    for event in events.iter().filter(|event| event["event"] == "update_buffered") {
        let number = |key: &str| event[key].as_u64().unwrap();
        let text = |key: &str| event[key].as_str().unwrap().to_owned();
        let update = Update {
            worker: text("worker"),
            version: number("version"),
            staleness: number("staleness"),
            examples: number("examples"),
            digest: text("digest"),
        };
        assert_eq!(update.version + update.staleness, number("round"));
        let of = all.entry(number("round")).or_default();
        // A coordinator that crashed before committing logs the update again.
        of.retain(|other| (&other.worker, other.version) != (&update.worker, update.version));
        of.push(update);
    }
    all.retain(|round, _| *round < ROUNDS);
    all
}

/// Replays the logged updates in this process and returns the digest of each version.
fn replayed(text: &str, updates: &BTreeMap<u64, Vec<Update>>) -> Vec<String> {
    let spec = Arc::new(RunSpec::from_toml(text).unwrap());
    let rules = spec.asynchronous.unwrap();
    let train = DataSource::Digits { train: 600, test: 100, seed: 0 }.load(Split::Train, 0).unwrap();
    let shares =
        ClientShards::divide(&train, spec.data.partition.as_ref().unwrap(), WORKERS, spec.seed).unwrap();
    let model = Model::new(&spec.model, train.info()).unwrap();
    let algorithm = spec.algorithm.make().unwrap();
    let mut server =
        algorithms::initial_server_state(algorithm.as_ref(), Arc::new(model.initial_weights(spec.seed)));
    let mut versions: Vec<Vector> = vec![Arc::clone(&server[MODEL])];
    let mut digests = Vec::new();
    for (round, updates) in updates {
        let mut accumulators = accumulators(algorithm.as_ref(), server[MODEL].len());
        let mut mean = Vectors::new();
        for update in updates {
            let client: usize = update.worker.strip_prefix("worker-").unwrap().parse().unwrap();
            let base = &versions[usize::try_from(update.version).unwrap()];
            let work = LocalWork { spec: &spec, model: &model, examples: &shares.shard(client - 1), w: base };
            let result = train_locally(&work, client - 1, update.version).unwrap();
            let metadata = UploadMetadata {
                examples: result.examples,
                steps: result.run.steps,
                lr: spec.lr(update.version),
            };
            assert_eq!(metadata.examples, update.examples);
            let mut change = result.run.into_delta();
            let digest = Digest::hash_vector(&Arc::new(change.clone()));
            assert_eq!(
                digest.to_string(),
                update.digest,
                "{update:?} is another update when it is made again"
            );
            let weight = rules.weight(update.staleness);
            if let AsyncSpec::FedAsync { .. } = rules {
                fedasync_change(&mut change, base, &server[MODEL], weight as f32);
                mean.insert("delta".into(), Arc::new(change));
            } else {
                let (sum, scale) = accumulators[0].begin_parallel_add(&metadata);
                fold_into(sum, &change, scale * weight);
            }
        }
        if mean.is_empty() {
            mean.insert("delta".into(), Arc::new(accumulators.remove(0).mean().unwrap()));
        }
        let metadata =
            RoundMetadata { included: updates.len(), population: WORKERS, population_before: WORKERS };
        algorithm.apply(&mut server, &mean, &metadata);
        versions.push(Arc::clone(&server[MODEL]));
        digests.push(Digest::hash_vector(&server[MODEL]).to_string());
        assert_eq!(digests.len() as u64, round + 1);
    }
    digests
}

fn count(events: &[Value], kind: &str) -> usize {
    events.iter().filter(|event| event["event"] == kind).count()
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_coordinator_crash_mid_buffer_neither_loses_nor_duplicates_updates() {
    let text = spec(LONG, "kind = \"fedbuff\"\nbuffer_size = 2\nmax_staleness = 30");
    let mut fleet = ProcessFleet::new(false);
    fleet.start();
    let run = submit(&fleet, &text);
    let mut watch = fleet.watch(&run);
    let mut killed = 0;
    let buffered = |events: &[Value]| {
        let one = |event: &&Value| event["event"] == "update_buffered" && event["buffered"] == 1;
        events.iter().filter(one).count()
    };
    while watch.try_wait().unwrap().is_none() {
        // Kill the coordinator right after a buffer's first update, three times, and kill a worker in
        // between.
        let seen = buffered(&fleet.watched());
        wait_until("a half full buffer, or the end", || {
            let over = watch.try_wait().unwrap().is_some();
            (over || buffered(&fleet.watched()) > seen).then_some(())
        });
        if killed == 3 || watch.try_wait().unwrap().is_some() {
            continue;
        }
        fleet.kill_coordinator();
        fleet.kill_worker(killed);
        fleet.start_coordinator();
        fleet.start_worker(killed);
        killed += 1;
    }
    assert_eq!(killed, 3, "the run was over before enough was killed");
    let (events, digests) = (fleet.events(&run), fleet.digests(&run));
    assert_eq!(digests.len() as u64, ROUNDS);
    let updates = updates(&events);
    // Every version has its updates, and no update is in two.
    let mut all = BTreeSet::new();
    for (round, updates) in &updates {
        assert_eq!(updates.len(), 2, "version {round}");
        assert!(updates.iter().all(|update| all.insert((update.worker.clone(), update.version))));
    }
    assert!(updates.values().flatten().any(|update| update.staleness > 0), "the slow one is behind");
    let per_worker = |name: &str| updates.values().flatten().filter(|update| update.worker == name).count();
    assert!(per_worker("worker-1") >= 1 && per_worker("worker-3") > per_worker("worker-1"));
    assert_eq!(count(&events, "round_committed") as u64, ROUNDS);
    assert_eq!(replayed(&text, &updates), digests, "the log says what the models are made of");
    let line = &fleet.metrics(&run)[3]["asynchronous"];
    assert!(line["updates_per_s"].as_f64().unwrap() > 0.0 && line["staleness"].is_array(), "{line}");
}

#[test]
#[ignore = "slow: kills processes"]
fn fedasync_resumes_after_every_kill_and_can_be_replayed() {
    let text = spec(
        LONG,
        "kind = \"fedasync\"\nalpha = 0.7\nconcurrency = 2\nstaleness = { kind = \"hinge\", a = 2.0, b = 1 }",
    );
    let mut fleet = ProcessFleet::new(false);
    fleet.start();
    let run = submit(&fleet, &text);
    let mut watch = fleet.watch(&run);
    for killed in [2, 7] {
        wait_until("some versions", || (count(&fleet.watched(), "round_committed") >= killed).then_some(()));
        fleet.kill_coordinator();
        fleet.start_coordinator();
    }
    let status = wait_until("the end of the run", || watch.try_wait().unwrap());
    assert!(status.success(), "{status}");
    let (events, digests) = (fleet.events(&run), fleet.digests(&run));
    assert_eq!(replayed(&text, &updates(&events)), digests);
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_buffer_of_all_workers_equals_a_fedavg_round() {
    let text = spec(1, &format!("kind = \"fedbuff\"\nbuffer_size = {WORKERS}\nconcurrency = {WORKERS}"));
    let rounds = text.split_once("[async]").unwrap().0.replace("rejoin_s", "min_updates = 3, rejoin_s");
    let digests = |text: &str| {
        let mut fleet = ProcessFleet::new(false);
        fleet.start();
        let run = submit(&fleet, text);
        fleet.events(&run);
        fleet.digests(&run)
    };
    let buffered = digests(&text);
    assert_eq!(buffered.len() as u64, ROUNDS);
    assert_eq!(buffered, digests(&rounds), "nobody is behind, and the definitions agree");
}
