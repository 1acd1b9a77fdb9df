//! Tests workers with real state directories against a malicious coordinator. Each tested rule prevents one
//! way to expose an individual update.

use super::*;
use masks::{
    Digest, FederationSecret, MaskingGroup, ProtocolRefusal, RoundParameters, Salt, ShareRequest, Signature,
    UploadMasking, UploadReceipt, UploadTrailer, WordWidth, bundle, unmask,
};
use spec::names::RunId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};
use tempfile::TempDir;

const NAMES: [&str; 3] = ["bethesda", "charite", "dulwich"];
const TASK: Digest = [7; 32];
const LENGTH: usize = 5;
const UPDATE: Digest = [1; 32];

fn run() -> RunId {
    "heart-1".parse().unwrap()
}

fn settings() -> SecureConfig {
    SecureConfig::new(FederationSecret([9; 32]))
}

struct Worker {
    name: &'static str,
    dir: TempDir,
    rounds: SecureRounds,
}

impl Worker {
    fn new(name: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let rounds = SecureRounds::open(dir.path(), &name.parse().unwrap(), &settings()).unwrap();
        Self { name, dir, rounds }
    }

    fn restart(&mut self) {
        self.reopen(&settings());
    }

    fn reopen(&mut self, settings: &SecureConfig) {
        self.rounds = SecureRounds::open(self.dir.path(), &self.name.parse().unwrap(), settings).unwrap();
    }

    fn mask(&mut self, round: u64, update: Digest) -> Result<UploadMasking, SecureAggregationError> {
        self.rounds.mask(&run(), round, &TASK, update, LENGTH)
    }
}

fn workers() -> Vec<Worker> {
    NAMES.map(Worker::new).into()
}

fn circle_of(round: u64, workers: &[Worker], task: Digest) -> MaskingGroup {
    let terms = RoundParameters {
        run: run().to_string(),
        round,
        task,
        width: WordWidth::Bits64,
        length: LENGTH as u64,
        min_updates: 2,
    };
    let members = workers.iter().map(|worker| worker.rounds.introduce(&run()).unwrap());
    MaskingGroup::new(terms, members.collect()).unwrap()
}

/// Has every worker accept the masking group of a round.
fn meet(round: u64, workers: &mut [Worker]) -> MaskingGroup {
    let group = circle_of(round, workers, TASK);
    for worker in workers {
        worker.rounds.accept_group(&run(), group.clone()).unwrap();
    }
    group
}

fn objection<T: std::fmt::Debug>(refused: Result<T, SecureAggregationError>) -> ProtocolRefusal {
    match refused.unwrap_err() {
        SecureAggregationError::Objection(objection) => objection,
        other => panic!("{other}"),
    }
}

fn salts(group: &MaskingGroup, uploads: &[UploadMasking]) -> BTreeMap<usize, Salt> {
    receipts(group, uploads).into_iter().map(|(index, receipt)| (index, receipt.salt)).collect()
}

fn receipts(group: &MaskingGroup, uploads: &[UploadMasking]) -> BTreeMap<usize, UploadReceipt> {
    let receipt = |upload: &UploadMasking| UploadTrailer::read(group, &upload.sealed).unwrap().receipt();
    uploads.iter().map(receipt).enumerate().collect()
}

#[test]
fn a_round_is_unmasked_although_all_workers_restart_between_steps() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let mut sum = vec![0_i64; LENGTH];
    let mut uploads = Vec::new();
    for (worker, update) in workers.iter_mut().zip(1_i64..) {
        let masked = worker.mask(4, [update as u8; 32]).unwrap();
        let mut words = vec![update; LENGTH];
        masked.masks.apply(0, &mut words);
        sum.iter_mut().zip(words).for_each(|(sum, word)| *sum = sum.wrapping_add(word));
        uploads.push(masked);
    }
    let salts = salts(&group, &uploads);
    let mut votes = BTreeMap::<usize, Signature>::new();
    for (helper, worker) in workers.iter_mut().enumerate() {
        worker.restart();
        worker.rounds.accept_group(&run(), group.clone()).unwrap();
        votes.insert(helper, worker.rounds.vote(&run(), 4, salts.clone()).unwrap());
    }
    let sealed = |upload| UploadTrailer::read(&group, upload).unwrap();
    let parts = uploads.iter().map(|upload| sealed(&upload.sealed)).enumerate().collect();
    let mut shares = BTreeMap::new();
    for (helper, worker) in workers.iter_mut().enumerate() {
        worker.restart();
        worker.rounds.accept_group(&run(), group.clone()).unwrap();
        let set = BTreeSet::from([0, 1, 2]);
        let opening = ShareRequest { set, votes: votes.clone(), sealed: bundle(&group, helper, &parts) };
        shares.insert(helper, worker.rounds.reveal(&run(), 4, opening).unwrap());
    }
    unmask(&group, &receipts(&group, &uploads), &shares).unwrap().masks.apply(0, &mut sum);
    assert_eq!(sum, [6; LENGTH]);
}

#[test]
fn an_update_has_the_same_bytes_after_a_restart() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let sent = workers[0].mask(4, UPDATE).unwrap();
    workers[0].restart();
    workers[0].rounds.accept_group(&run(), group).unwrap();
    assert_eq!(workers[0].mask(4, UPDATE).unwrap(), sent);
}

#[test]
fn another_update_of_the_same_round_never_has_the_same_masks() {
    let mut workers = workers();
    workers.push(Worker::new("elisabeth"));
    meet(4, &mut workers);
    let sent = workers[0].mask(4, UPDATE).unwrap();
    assert_ne!(workers[0].mask(4, [2; 32]).unwrap().masks, sent.masks);
}

#[test]
fn a_group_of_three_gets_one_update_of_each_worker() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let sent = workers[0].mask(4, UPDATE).unwrap();
    assert_eq!(objection(workers[0].mask(4, [2; 32])), ProtocolRefusal::SecondUpload { round: 4 });
    assert_eq!(workers[0].mask(4, UPDATE).unwrap(), sent, "a retry is no second update");
    workers[0].rounds.on_round_committed(&run(), 4).unwrap();
    workers[0].restart();
    assert_eq!(
        objection(workers[0].rounds.accept_group(&run(), group)),
        ProtocolRefusal::SecondUpload { round: 4 }
    );
    meet(5, &mut workers);
    workers[0].mask(5, UPDATE).unwrap();
}

#[test]
fn a_round_reported_as_committed_is_not_masked_for_another_group() {
    let mut workers = workers();
    meet(4, &mut workers);
    workers[0].mask(4, UPDATE).unwrap();
    workers[0].rounds.on_round_committed(&run(), 4).unwrap();
    workers[0].restart();
    workers[2] = Worker::new("dulwich.2");
    let others = circle_of(4, &workers, TASK);
    assert_eq!(
        objection(workers[0].rounds.accept_group(&run(), others)),
        ProtocolRefusal::AnotherCircle { round: 4 }
    );
}

#[test]
fn a_worker_votes_alike_after_a_restart_and_for_no_other_set() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let uploads: Vec<UploadMasking> =
        workers.iter_mut().map(|worker| worker.mask(4, UPDATE).unwrap()).collect();
    let salts = salts(&group, &uploads);
    let vote = workers[0].rounds.vote(&run(), 4, salts.clone()).unwrap();
    workers[0].restart();
    workers[0].rounds.accept_group(&run(), group).unwrap();
    assert_eq!(workers[0].rounds.vote(&run(), 4, salts.clone()).unwrap(), vote);
    let other = salts.into_keys().map(|index| (index, [0; 16])).collect();
    assert_eq!(objection(workers[0].rounds.vote(&run(), 4, other)), ProtocolRefusal::AnotherSet { round: 4 });
}

#[test]
fn nothing_is_sent_before_it_is_persisted() {
    let mut workers = workers();
    meet(4, &mut workers);
    let record = workers[0].dir.path().join("secure/heart-1.record");
    // A directory in place of the record makes the write fail, even for root.
    fs::remove_file(&record).unwrap();
    fs::create_dir(&record).unwrap();
    assert!(matches!(workers[0].mask(4, UPDATE), Err(SecureAggregationError::Disk(_))));
}

#[test]
fn an_update_for_a_different_task_is_not_masked() {
    let mut workers = workers();
    let group = circle_of(4, &workers, [8; 32]);
    workers[0].rounds.accept_group(&run(), group).unwrap();
    assert_eq!(objection(workers[0].mask(4, UPDATE)), ProtocolRefusal::AnotherTask { round: 4 });
}

#[test]
fn no_update_is_sent_without_a_member_list() {
    let mut workers = workers();
    meet(3, &mut workers);
    assert_eq!(objection(workers[0].mask(4, UPDATE)), ProtocolRefusal::NoCircle { round: 4 });
}

#[test]
fn keys_are_erased_when_the_run_is_over() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    workers[0].mask(4, UPDATE).unwrap();
    workers[0].rounds.on_run_ended(&run()).unwrap();
    let left: Vec<_> = fs::read_dir(workers[0].dir.path().join("secure"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(
        left.into_iter().collect::<BTreeSet<_>>(),
        ["CACHEDIR.TAG", "heart-1.record"].map(Into::into).into()
    );
    assert!(matches!(workers[0].rounds.accept_group(&run(), group), Err(SecureAggregationError::NoKey)));
}

#[test]
fn no_round_is_masked_twice_although_its_run_was_over_meanwhile() {
    let mut workers = workers();
    meet(4, &mut workers);
    for worker in &mut workers {
        worker.mask(4, UPDATE).unwrap();
        worker.rounds.on_run_ended(&run()).unwrap();
        worker.restart();
    }
    let group = circle_of(4, &workers, TASK);
    assert_eq!(
        objection(workers[0].rounds.accept_group(&run(), group)),
        ProtocolRefusal::AnotherCircle { round: 4 }
    );
    assert_eq!(workers[0].rounds.last(&run()), Some(4), "of which the coordinator is told");
    meet(5, &mut workers);
    workers[0].mask(5, UPDATE).unwrap();
}

#[test]
fn a_run_of_another_coordinator_may_have_the_same_name() {
    for has_heard_of_the_end in [true, false] {
        let mut workers = workers();
        meet(4, &mut workers);
        for worker in &mut workers {
            worker.mask(4, UPDATE).unwrap();
            if has_heard_of_the_end {
                worker.rounds.on_run_ended(&run()).unwrap();
            }
            worker.rounds.set_history(1);
        }
        meet(0, &mut workers);
        workers[0].mask(0, UPDATE).unwrap();
    }
}

#[test]
fn another_history_replaces_the_mask_key_and_erases_no_commitment() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let salts: BTreeMap<usize, Salt> = (0..3).map(|index| (index, [1; 16])).collect();
    workers[0].mask(4, UPDATE).unwrap();
    workers[1].rounds.vote(&run(), 4, salts.clone()).unwrap();
    let mut keys = BTreeSet::from([group.members()[1].mask_key]);
    for history in [1, 2, 0] {
        for worker in &mut workers {
            worker.restart();
            worker.rounds.set_history(history);
        }
        assert!(keys.insert(circle_of(4, &workers, TASK).members()[1].mask_key), "history {history}");
        let refused = objection(workers[1].rounds.accept_group(&run(), group.clone()));
        assert_eq!(refused, ProtocolRefusal::NotMyKeys { worker: "charite".into() });
    }
    let again = circle_of(4, &workers, TASK);
    let refused = objection(workers[0].rounds.accept_group(&run(), again.clone()));
    assert_eq!(refused, ProtocolRefusal::AnotherCircle { round: 4 });
    workers[1].rounds.accept_group(&run(), again).unwrap();
    assert_eq!(objection(workers[1].rounds.vote(&run(), 4, salts)), ProtocolRefusal::AnotherSet { round: 4 });
}

#[test]
fn a_noise_share_is_masked_for_one_group_under_any_history() {
    let mut workers = workers();
    meet(4, &mut workers);
    for _retry in 0..2 {
        workers[0].rounds.bind_noise_share(&run(), 4, &UPDATE).unwrap();
    }
    meet(5, &mut workers);
    workers[0].rounds.bind_noise_share(&run(), 5, &[2; 32]).unwrap();
    workers[0].rounds.on_run_ended(&run()).unwrap();
    workers[0].restart();
    workers[0].rounds.set_history(1);
    meet(4, &mut workers);
    let refused = workers[0].rounds.bind_noise_share(&run(), 4, &UPDATE);
    assert!(matches!(refused, Err(SecureAggregationError::ReusedNoise { round: 4 })), "{refused:?}");
    workers[0].rounds.bind_noise_share(&run(), 4, &[3; 32]).unwrap();
}

#[test]
fn another_key_under_a_known_name_is_refused_until_the_owner_trusts_it() {
    let mut workers = workers();
    meet(4, &mut workers);
    workers[2] = Worker::new("dulwich");
    let group = circle_of(5, &workers, TASK);
    let message = workers[0].rounds.accept_group(&run(), group.clone()).unwrap_err().to_string();
    assert!(
        message.contains("\"dulwich\" presents a different")
            && message.contains("starling worker trust dulwich"),
        "{message}"
    );
    KnownWorkers::new(workers[0].dir.path()).trust("dulwich").unwrap();
    workers[0].rounds.accept_group(&run(), group).unwrap();
}

#[test]
fn an_owner_with_known_workers_refuses_all_others() {
    let mut workers = workers();
    let file = workers[0].dir.path().join("known.toml");
    let line =
        |worker: &Worker| format!("{} = \"{}\"\n", worker.name, fingerprint(worker.dir.path()).unwrap());
    fs::write(&file, line(&workers[1])).unwrap();
    workers[0].reopen(&SecureConfig { known: Some(file.clone()), ..settings() });
    let group = circle_of(4, &workers, TASK);
    let refused = workers[0].rounds.accept_group(&run(), group.clone());
    assert_eq!(objection(refused), ProtocolRefusal::Stranger { worker: "dulwich".into() });
    fs::write(&file, [line(&workers[1]), line(&workers[2])].concat()).unwrap();
    workers[0].rounds.accept_group(&run(), group).unwrap();
}

#[test]
fn a_higher_owner_minimum_refuses_a_small_group() {
    let mut workers = workers();
    workers[0].reopen(&SecureConfig { least: 4, ..settings() });
    let group = circle_of(4, &workers, TASK);
    let few = ProtocolRefusal::TooFew { members: 3, least: 3, floor: 4 };
    assert!(few.to_string().contains("7 members and sums of 4 updates would satisfy"), "{few}");
    assert_eq!(objection(workers[0].rounds.accept_group(&run(), group)), few);
}

#[test]
fn a_worker_name_with_shell_syntax_is_refused() {
    let mut workers = workers();
    let terms = circle_of(4, &workers, TASK).terms().clone();
    let (mask_key, vouching_key) = (masks::MaskKey::new([5; 32]), WorkerSigningKey::new(&[5; 32]));
    let evil = masks::KeyAnnouncement::new(run().as_str(), "x; rm -r ~", &mask_key, &vouching_key);
    let members = workers[..2].iter().map(|worker| worker.rounds.introduce(&run()).unwrap()).chain([evil]);
    let group = MaskingGroup::new(terms, members.collect()).unwrap();
    assert!(matches!(workers[0].rounds.accept_group(&run(), group), Err(SecureAggregationError::Name(_))));
}

/// The keys of an upload's shares are derived from its salt, so a new salt means that no nonce is reused.
#[test]
fn a_pending_upload_gets_new_keys_whenever_the_federation_secret_may_have_changed() {
    let mut workers = workers();
    let group = meet(4, &mut workers);
    let worker = &mut workers[0];
    let mut uploads = vec![worker.mask(4, UPDATE).unwrap()];
    for (secret, is_from_earlier_release) in [(8, false), (9, false), (7, true)] {
        if is_from_earlier_release {
            let file = worker.dir.path().join("secure/heart-1.record");
            let mut record: BTreeMap<String, serde_json::Value> =
                serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            record.remove("federation").unwrap();
            fs::write(file, serde_json::to_vec(&record).unwrap()).unwrap();
        }
        worker.reopen(&SecureConfig::new(FederationSecret([secret; 32])));
        worker.rounds.accept_group(&run(), group.clone()).unwrap();
        uploads.push(worker.mask(4, UPDATE).unwrap());
        assert_eq!(worker.mask(4, UPDATE).ok().as_ref(), uploads.last());
    }
    assert_eq!(salts(&group, &uploads).into_values().collect::<BTreeSet<_>>().len(), 4);
    assert_eq!(objection(worker.mask(4, [2; 32])), ProtocolRefusal::SecondUpload { round: 4 });
}
