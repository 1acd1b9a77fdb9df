//! Tests of the store on a real directory.

use super::{fixture::TestStore, *};
use crate::machine::RoundOpening;
use proto::{
    event::RunEvent,
    model::{ConstantTensor, FileParts, InitialModelData, ModelParts},
};
use spec::RunSpec;
use std::{fs, sync::Arc};

pub(super) fn record(id: &str, number: u64) -> RunRecord {
    let spec = RunSpec::from_toml(
        "name = \"x\"\nrounds = 3\n[model]\nkind = \"flat\"\nparameters = 4\n[data]\nname = \"none\"\n",
    )
    .unwrap();
    RunRecord {
        id: id.to_owned(),
        number,
        spec,
        state: StoredRunState::Active {},
        tensors: vec![("flat".into(), vec![4])],
        vectors: BTreeMap::new(),
        length: 4,
        lengths: BTreeMap::new(),
        round: 1,
        opening: Some(RoundOpening { round: 1, cohort: vec!["a".into()], secret: None }),
        members: BTreeSet::from(["a".to_owned()]),
        population_before: 1,
        committed: BTreeMap::from([("a".to_owned(), 0)]),
        recalled: BTreeMap::new(),
        privacy: None,
        participations: BTreeMap::new(),
        async_state: None,
        versions: BTreeMap::new(),
        selected: BestRoundModels::default(),
        has_reset_states: false,
        secure: None,
        signature: None,
        history: RunHistory::default(),
        profiles: BTreeMap::new(),
        file: None,
        is_given: false,
        alerts: Vec::new(),
        analysis: None,
        encoded: None,
        shards: BTreeMap::new(),
    }
}

fn event(sequence: u64) -> StoredEvent {
    StoredEvent { sequence, time_ms: 5, event: RunEvent::Paused {} }
}

#[test]
fn saved_data_persists_after_reopening() {
    let location = TestStore::new();
    let store = location.open();
    assert_eq!(store.next_number().unwrap(), 1);
    store.save(&record("x-2", 2), &[event(0)], None).unwrap();
    store.save(&record("x-1", 1), &[event(0), event(1)], None).unwrap();
    store.append("x-1", &[event(2)], None).unwrap();
    store.set_quarantine("bad", true).unwrap();
    drop(store);
    let store = location.open();
    assert_eq!(store.next_number().unwrap(), 2);
    assert_eq!(store.runs().unwrap(), [record("x-1", 1), record("x-2", 2)]);
    assert_eq!(store.events("x-1", 1, 10).unwrap(), [event(1), event(2)]);
    assert_eq!(store.next_sequence("x-1").unwrap(), 3);
    assert_eq!(store.next_sequence("unknown").unwrap(), 0);
    assert_eq!(store.quarantined().unwrap(), BTreeSet::from(["bad".to_owned()]));
}

#[test]
fn random_transactions_agree_with_an_ordered_map() {
    const NAMES: [&str; 6] = ["", "a", "a\0", "B", "a-1", "é'%"];
    const NUMBERS: [u64; 6] = [0, 1, 255, 256, 1 << 63, u64::MAX];
    let location = TestStore::new();
    let store = location.open();
    let mut stream = blake3::Hasher::new().finalize_xof();
    let mut below = |bound: usize| {
        let mut byte = [0];
        stream.fill(&mut byte);
        usize::from(byte[0]) % bound
    };
    let mut committed = BTreeMap::<backend::RowKey, Vec<u8>>::new();
    for step in 0..40 {
        let (transaction, mut expected) = (store.database.begin_write().unwrap(), committed.clone());
        for _ in 0..8 {
            let mut keys = [(); 2].map(|()| (NAMES[below(6)], NUMBERS[below(6)]));
            keys.sort_unstable();
            let [first, last] = keys;
            if first.0 == last.0 {
                transaction.delete(EVENTS.id, first.into(), last.into()).unwrap();
                expected.retain(|key, _| !(first..=last).contains(&(key.name.as_str(), key.number)));
            }
            let key = keys[below(2)];
            transaction.insert(EVENTS, key, vec![step]).unwrap();
            expected.insert(key.into(), vec![step]);
            let (range, limit) = (key_range(&(first..=last)), 1 + below(5));
            let mut rows: Vec<Row> =
                expected.range(range.clone()).map(|(key, value)| (key.clone(), value.clone())).collect();
            for order in [Order::Ascending, Order::Descending] {
                assert_eq!(
                    transaction.rows(EVENTS.id, &range, order, limit).unwrap(),
                    rows[..limit.min(rows.len())]
                );
                rows.reverse();
            }
        }
        assert_eq!(transaction.count(EVENTS.id).unwrap(), expected.len() as u64);
        if below(4) > 0 {
            transaction.commit().unwrap();
            committed = expected;
        }
    }
    drop(store);
    let store = location.open();
    let reader = store.database.begin_read().unwrap();
    assert_eq!(reader.scan(EVENTS, ..).map(Result::unwrap).collect::<BTreeMap<_, _>>(), committed);
}

#[test]
fn ledger_and_audit_rows_cannot_be_replaced() {
    let location = TestStore::new();
    let store = location.open();
    for table in [tables::LEDGER.id, tables::AUDIT.id] {
        let write = |value: u8| {
            let transaction = store.database.begin_write()?;
            transaction.insert(META, "written", value.into())?;
            transaction.put(table, (7.into(), vec![value]))?;
            transaction.commit()
        };
        write(1).unwrap();
        write(2).unwrap_err();
        assert_eq!(store.database.begin_read().unwrap().get(META, "written").unwrap(), Some(1));
    }
}

#[test]
fn the_store_refuses_a_second_process_and_an_unrelated_directory() {
    let dir = tempfile::tempdir().unwrap();
    let _held = Store::open(dir.path()).unwrap();
    assert!(Store::open(dir.path()).unwrap_err().to_string().contains("in use"));
    let foreign = tempfile::tempdir().unwrap();
    fs::write(foreign.path().join("holiday.jpg"), b"x").unwrap();
    assert!(Store::open(foreign.path()).unwrap_err().to_string().contains("not empty"));
    let garbage = tempfile::tempdir().unwrap();
    fs::write(garbage.path().join("starling.redb"), b"this is no database").unwrap();
    assert!(Store::open(garbage.path()).unwrap_err().to_string().contains("cannot be opened"));
}

#[test]
fn vectors_are_content_addressed() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path().join("v")).unwrap();
    let small = Arc::new(vec![1.0_f32, 2.0]);
    let large = Arc::new((0..3_000_000).map(|i| i as f32).collect::<Vec<_>>());
    for vector in [&small, &large] {
        let digest = blobs.put(vector).unwrap();
        assert_eq!(digest, Digest::hash_vector(vector));
        assert_eq!(blobs.get(digest, Vec::new).unwrap(), *vector);
        let reader = blobs.reader(digest).unwrap().unwrap();
        let mut assembler = proto::chunk::ChunkAssembler::new(vector.len(), digest);
        while let Some(chunk) = reader.chunk(assembler.received()).unwrap() {
            assembler.push(&chunk).unwrap();
        }
        assert_eq!(assembler.finish().unwrap(), **vector);
    }
    assert!(blobs.reader(Digest([0; 32])).unwrap().is_none());
    let keep = BTreeSet::from([Digest::hash_vector(&large)]);
    blobs.retain(&keep).unwrap();
    assert_eq!(fs::read_dir(dir.path().join("v")).unwrap().count(), 2, "nobody has named them yet");
    blobs.mark_referenced(&BTreeSet::from([Digest::hash_vector(&small), Digest::hash_vector(&large)]));
    blobs.retain(&keep).unwrap();
    assert!(blobs.get(Digest::hash_vector(&large), Vec::new).is_ok());
    assert_eq!(fs::read_dir(dir.path().join("v")).unwrap().count(), 1);
}

#[test]
fn a_damaged_vector_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path().to_owned()).unwrap();
    let digest = blobs.put(&Arc::new(vec![1.0_f32; 100])).unwrap();
    let path = dir.path().join(digest.to_string());
    let mut bytes = fs::read(&path).unwrap();
    bytes[17] ^= 1;
    fs::write(&path, bytes).unwrap();
    let fresh = BlobStore::open(dir.path().to_owned()).unwrap();
    assert!(fresh.get(digest, Vec::new).unwrap_err().to_string().contains("damaged"));
    let large = blobs.put(&Arc::new(vec![0.5_f32; 400_000])).unwrap();
    let path = dir.path().join(large.to_string());
    let bytes = fs::read(&path).unwrap();
    for damage in [
        |bytes: &mut Vec<u8>| bytes[1_200_000] ^= 1,
        |bytes: &mut Vec<u8>| bytes.truncate(4 * 256 * 1024),
        |bytes: &mut Vec<u8>| bytes.truncate(1_500_000),
        |bytes: &mut Vec<u8>| bytes.resize(3_000_000, 0),
    ] {
        let mut damaged = bytes.clone();
        damage(&mut damaged);
        fs::write(&path, damaged).unwrap();
        for blobs in [&blobs, &fresh] {
            let error = blobs.get(large, Vec::new).unwrap_err().to_string();
            assert!(error.contains("damaged"), "{error}");
        }
    }
    fs::write(&path, bytes).unwrap();
    assert_eq!(*blobs.get(large, Vec::new).unwrap(), vec![0.5; 400_000]);
    fs::write(dir.path().join("x.partial"), b"half").unwrap();
    BlobStore::open(dir.path().to_owned()).unwrap();
    assert!(!dir.path().join("x.partial").exists());
}

#[test]
fn a_large_file_is_reused_but_not_while_it_is_being_read() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path().to_owned()).unwrap();
    let put = |value: f32| {
        let digest = blobs.put(&Arc::new(vec![value; 300_000])).unwrap();
        blobs.mark_referenced(&BTreeSet::from([digest]));
        digest
    };
    let inode = |digest: Digest| {
        std::os::unix::fs::MetadataExt::ino(&fs::metadata(dir.path().join(digest.to_string())).unwrap())
    };
    let (first, second) = (put(1.0), put(2.0));
    let (of_first, of_second) = (inode(first), inode(second));
    blobs.retain(&BTreeSet::from([second])).unwrap();
    let third = put(3.0);
    assert_eq!(inode(third), of_first, "nobody needed it");
    assert!(blobs.reader(first).unwrap().is_none());
    let reader = blobs.reader(second).unwrap().unwrap();
    blobs.retain(&BTreeSet::from([third])).unwrap();
    let fourth = put(4.0);
    assert_ne!(inode(fourth), of_second, "somebody reads it");
    assert_eq!(reader.chunk(0).unwrap().unwrap().data[..4], 2.0_f32.to_le_bytes());
    for (digest, value) in [(third, 3.0), (fourth, 4.0)] {
        assert_eq!(*blobs.get(digest, Vec::new).unwrap(), vec![value; 300_000]);
        blobs.verify(digest).unwrap();
    }
    blobs.retain(&BTreeSet::new()).unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "kept to be written again");
    blobs.shrink().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

pub(super) fn payment(round: u64, epsilon: f64) -> LedgerCharge {
    let event = r#"{"mechanism":{"kind":"gaussian","noise_multiplier":2.0},"sampling":{"kind":"everyone"},"count":1}"#;
    let gate = format!(r#"{{"budget":{{"epsilon":{epsilon},"delta":1e-5}},"rule":{{"kind":"schedule"}}}}"#);
    LedgerCharge {
        dataset: "d".into(),
        unit: privacy::PrivacyUnit::Client,
        adjacency: privacy::Adjacency::ZeroOut,
        round,
        event: Some(serde_json::from_str(event).unwrap()),
        gate: Some(serde_json::from_str(&gate).unwrap()),
        delta: 1e-5,
    }
}

fn released(store: &Store, record: &RunRecord, round: u64) -> ReleaseOutcome {
    store.release(record, &[], None, &payment(round, 5.0)).unwrap()
}

#[test]
fn a_release_is_charged_once_and_only_within_the_budget() {
    let location = TestStore::new();
    let store = location.open();
    let record = record("x-1", 1);
    let ReleaseOutcome::Done { epsilon, last: None } = released(&store, &record, 1) else {
        panic!("refused")
    };
    // A retry costs nothing.
    assert_eq!(released(&store, &record, 1), ReleaseOutcome::Done { epsilon, last: None });
    drop(store);
    let store = location.open();
    assert_eq!(released(&store, &record, 1), ReleaseOutcome::Done { epsilon, last: None });
    assert_eq!(store.journal("d").unwrap().unwrap().ledger().events().len(), 1);
    let mut rounds = 1;
    let last = loop {
        rounds += 1;
        match released(&store, &record, rounds) {
            ReleaseOutcome::Done { last: None, .. } => {}
            ReleaseOutcome::Done { last: Some(why), epsilon } => break (why, epsilon),
            ReleaseOutcome::Refused(why) => panic!("round {rounds}: {why}"),
        }
    };
    assert!(last.0.contains("above the budget of 5") && last.1 <= 5.0, "{last:?}");
    // A refused release writes nothing, not even the record.
    let mut next = record.clone();
    next.round = 99;
    assert!(matches!(released(&store, &next, rounds + 1), ReleaseOutcome::Refused(_)));
    assert_eq!(store.runs().unwrap()[0].round, record.round);
    assert_eq!(store.journal("d").unwrap().unwrap().ledger().events().len() as u64, rounds);
    // A release with a different adjacency cannot be added to the same ledger.
    let other = LedgerCharge { adjacency: privacy::Adjacency::AddRemove, ..payment(rounds + 1, 50.0) };
    let refused = store.release(&next, &[], None, &other).unwrap();
    assert!(matches!(refused, ReleaseOutcome::Refused(why) if why.contains("state the same")));
    // The budget stays spent until an operator resets the ledger.
    assert_eq!(store.reset_ledger("d", "the data was replaced").unwrap(), Some(1));
    assert_eq!(store.reset_ledger("e", "x").unwrap(), None);
    assert!(matches!(released(&store, &next, rounds + 1), ReleaseOutcome::Done { .. }));
    drop(store);
    let journals = location.open().journals().unwrap();
    assert_eq!((journals.len(), journals[0].resets(), journals[0].ledger().events().len()), (1, 1, 1));
}

#[test]
fn a_run_stores_its_initial_model_and_passes_it_on() {
    let location = TestStore::new();
    let store = location.open();
    let spec = |rest: &str| {
        let model =
            "name='x'\nrounds=3\n[model]\nkind='external'\nname='cnn'\n[algorithm]\nkind='scaffold'\n";
        RunSpec::from_toml(&[model, rest].concat()).unwrap()
    };
    let first = InitialModelData {
        parts: ModelParts {
            tensors: vec![("fc".into(), vec![2, 2])],
            buffers: vec![("mean".into(), vec![1])],
            frozen: vec![("base".into(), "0a".into())],
            file: FileParts {
                constants: vec![ConstantTensor {
                    name: "count".into(),
                    shape: vec![],
                    element: "I32".into(),
                }],
                tied: vec![("head".into(), "fc".into())],
            },
        },
        weights: vec![1.0, 2.0, 3.0, 4.0],
        buffers: vec![5.0],
        constants: vec![f32::from_bits(6)],
    };
    let mut record = RunRecord::accepted(1, spec(""));
    assert!(!record.has_model() && record.restored().needs_model);
    assert_eq!(newest_model(store.blobs(), &record).unwrap(), None);
    begin_run(store.blobs(), &mut record, first.clone()).unwrap();
    assert!(record.has_model() && !record.restored().needs_model);
    let names: Vec<&str> = record.vectors.keys().map(String::as_str).collect();
    assert_eq!((names, record.length_of("buffers")), (vec!["buffers", "c", "examples", "w"], 1));
    store.save(&record, &[], None).unwrap();
    drop(store);
    let store = location.open();
    assert_eq!(store.runs().unwrap(), [record.clone()]);
    store.blobs().mark_referenced(&record.digests());
    store.blobs().retain(&record.digests()).unwrap();
    assert_eq!(newest_model(store.blobs(), &record).unwrap(), Some(first.clone()));
    let mut wrong = RunRecord::accepted(2, spec("[personal]\ntensors=['bn*']\n"));
    let error = begin_run(store.blobs(), &mut wrong, first).unwrap_err().to_string();
    assert!(error.contains("bn*"), "{error}");
}

#[test]
fn a_record_of_an_earlier_version_is_read() {
    let record = record("x-1", 1);
    let mut stored = serde_json::to_value(&record).unwrap();
    assert_eq!(stored.get("file"), None, "an earlier version reads it");
    stored.as_object_mut().unwrap().remove("lengths");
    assert_eq!(serde_json::from_value::<RunRecord>(stored).unwrap(), record);
}

#[test]
fn a_run_without_rounds_notes_the_first_version_that_counts_a_worker() {
    let mut run = record("x-1", 1);
    run.spec.asynchronous = Some(serde_json::from_str(r#"{"kind":"fedbuff"}"#).unwrap());
    assert!(run.committed.contains_key("a"), "its update was in the buffer before");
    run.record_first_round("a", 3);
    run.record_first_round("a", 5);
    assert_eq!(run.first_counted("a"), Some(3));
}

#[test]
fn a_worker_aggregated_before_a_client_state_reset_can_be_unlearned() {
    let mut run = record("x-1", 1);
    run.invalidate_client_states();
    assert_eq!(
        (run.first_counted("a"), run.resets_client_state(None), run.committed.len()),
        (Some(0), true, 0)
    );
}

/// Uses the record of a finished run as release 0cf2663 wrote it.
#[test]
fn records_of_the_released_version_round_trip() {
    let digest = "0707070707070707070707070707070707070707070707070707070707070707";
    let spec = r#"{"name":"x","mode":"federated","rounds":3,"seed":0,"model":{"kind":"flat","parameters":4},
        "data":{"name":"none","partition":null,"augment":false,"sequence":80},"algorithm":{"kind":"fedavg"}}"#;
    let record = format!(
        r#"{{"id":"x-1","number":1,"spec":{spec},"state":{{"state":"finished"}},"tensors":[["flat",[4]]],
        "vectors":{{"w":"{digest}"}},"length":4,"round":3,"opening":null,"members":["a"],"population_before":1,
        "committed":{{"a":2}}}}"#
    );
    let line = format!(
        r#"{{"round":2,"seconds":0.5,"participants":1,"rejected":0,"train_loss":0.25,"eval_loss":null,
        "eval_accuracy":null,"federated_loss":0.5,"federated_accuracy":0.75,"bytes_down":1,"bytes_up":2,
        "epsilon":null,"model_digest":"{digest}"}}"#
    );
    let finished = format!(r#"{{"event":"finished","rounds":3,"model_digest":"{digest}"}}"#);
    let read: RunRecord = decode("x-1", record.as_bytes()).unwrap();
    assert_eq!((&read.state, read.selected.is_empty()), (&StoredRunState::Finished { reason: None }, true));
    let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    let mut written = value(&String::from_utf8(encode(&read)).unwrap());
    // Keys that the run file omits are written with their defaults.
    written["spec"] = value(spec);
    assert_eq!(written, value(&record));
    let read: RoundMetrics = decode("a line", line.as_bytes()).unwrap();
    assert_eq!(value(&String::from_utf8(encode(&read)).unwrap()), value(&line));
    let read: RunEvent = decode("an event", finished.as_bytes()).unwrap();
    assert_eq!(value(&String::from_utf8(encode(&read)).unwrap()), value(&finished));
}

#[test]
fn a_database_is_created_anew_only_if_it_has_never_held_anything() {
    let unfinished = [vec![0; 9], vec![4; 311], vec![0; 73_408]].concat();
    let damaged = [vec![0; 4096], vec![1; 4096]].concat();
    for (case, bytes, has_vectors, opens) in [
        ("unfinished", &unfinished, false, true),
        ("wiped, beside vectors", &unfinished, true, false),
        ("without its header", &damaged, false, false),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(DATABASE);
        fs::write(&file, bytes).unwrap();
        if has_vectors {
            fs::create_dir(folder.path().join("vectors")).unwrap();
        }
        assert_eq!(Store::open(folder.path()).is_ok(), opens, "{case}");
        assert_eq!(fs::read(&file).unwrap() == *bytes, !opens, "{case}");
    }
}

#[test]
fn a_database_that_another_process_is_creating_is_not_emptied() {
    use redb::{StorageBackend, backends::FileBackend};
    use std::ops::Bound::Unbounded;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(DATABASE);
    let open = || FileBackend::new(fs::File::options().read(true).write(true).open(&file).unwrap());
    let store = Store::open(folder.path()).unwrap();
    assert!(!open().try_lock_range(Unbounded, Unbounded).unwrap(), "an open store holds this kind of lock");
    drop(store);

    fs::write(&file, [0; 8192]).unwrap();
    let creator = open();
    assert!(creator.try_lock_range(Unbounded, Unbounded).unwrap());
    handle::empty_if_unfinished(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().len(), 8192);
    creator.close().unwrap();
    handle::empty_if_unfinished(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().len(), 0);
}
