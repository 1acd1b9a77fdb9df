//! A malicious coordinator that sends arbitrary requests to workers and records every response.

use super::{
    RUN,
    colluder::Colluder,
    sums::{Row, Tag, unmasked_combinations},
};
use crate::{
    memory_dir,
    schedules::{invariants::HiddenUpdate, rng::SeededRng},
};
use masks::{
    Digest, FederationSecret, Fingerprint, GroupSizes, KeyAnnouncement, MaskSeedId, MaskingGroup,
    RoundParameters, Salt, ShareRequest, Signature, UploadMasking, UploadTrailer, WordWidth, bundle,
};
use site::secure::{SecureAggregationError, SecureConfig, SecureRounds, fingerprint};
use spec::names::RunId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};
use tempfile::TempDir;

/// Integers in an update.
const LENGTH: usize = 1;

/// The workers in an attack scenario and their trust settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Participants {
    /// Honest workers.
    pub(super) honest: usize,
    /// Number of colluding workers. The site owners trust them, and they leak the federation secret.
    pub(super) colluding: usize,
    /// Whether owners list all trusted keys. Otherwise workers trust keys on first use.
    pub(super) is_closed: bool,
}

impl Participants {
    /// Returns the minimum number of updates per sum that the owners require.
    pub(super) fn least(&self) -> usize {
        3.max(self.colluding + 2)
    }
}

/// A false message or an accident that might make a worker forget its commitments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deception {
    Nothing,
    Restart,
    RoundClosed,
    RunOver,
    /// The coordinator announces a different history id and then switches back.
    OtherHistory,
}

impl Deception {
    /// The variants that attacks sample at random.
    pub(super) const ALL: [Self; 4] = [Self::Nothing, Self::Restart, Self::RoundClosed, Self::RunOver];
}

/// An honest worker with its disk.
struct Worker {
    name: String,
    dir: TempDir,
    settings: SecureConfig,
    rounds: SecureRounds,
}

impl Worker {
    fn open(dir: &TempDir, name: &str, settings: &SecureConfig) -> SecureRounds {
        let name = name.parse().expect("a worker's name");
        SecureRounds::open(dir.path(), &name, settings).expect("a disk that works")
    }
}

/// An upload that the coordinator has.
struct Upload {
    /// Name of the worker that sent it.
    from: String,
    /// Number of that worker, if it is honest.
    worker: Option<usize>,
    /// Index of the masking group that it was masked for.
    group: usize,
    task: Digest,
    /// Distinguishes different updates from the same worker for the same task.
    change: u8,
    masked: UploadMasking,
}

/// A set of uploads that the coordinator tries to unmask.
#[derive(Debug, Clone)]
pub(super) struct WantedSum {
    pub(super) group: usize,
    /// Uploads by the member's index.
    pub(super) uploads: BTreeMap<usize, usize>,
    votes: BTreeMap<usize, Signature>,
}

/// The malicious coordinator and the workers that it attacks.
pub(super) struct MaliciousCoordinator {
    pub(super) dice: SeededRng,
    run: RunId,
    workers: Vec<Worker>,
    pub(super) friends: Vec<Colluder>,
    groups: Vec<MaskingGroup>,
    uploads: Vec<Upload>,
    /// For each secret of each upload, the helpers that revealed their share.
    shares: BTreeMap<(usize, MaskSeedId), BTreeSet<usize>>,
    /// Number of shares revealed without being requested.
    unasked: usize,
}

impl MaliciousCoordinator {
    /// The federation secret.
    pub(super) const SECRET: FederationSecret = FederationSecret([9; 32]);

    pub(super) fn new(seed: u64, cast: Participants) -> Self {
        let friends: Vec<Colluder> = (0..cast.colluding)
            .map(|at| Colluder::new(&format!("x{at}"), 100 + at as u8, &Self::SECRET))
            .collect();
        let dirs: Vec<(String, TempDir)> =
            (0..cast.honest).map(|at| (format!("w{at}"), memory_dir())).collect();
        let line = |name: &str, key: Fingerprint| format!("{name} = \"{key}\"\n");
        let honest =
            dirs.iter().map(|(name, dir)| line(name, fingerprint(dir.path()).expect("a disk that works")));
        let colluding =
            friends.iter().map(|friend| line(&friend.name, Fingerprint(friend.vouching_key().public())));
        let known = honest.chain(colluding).collect::<Vec<_>>().concat();
        let workers = dirs.into_iter().map(|(name, dir)| {
            let file = dir.path().join("known.toml");
            fs::write(&file, &known).expect("a disk that works");
            let settings = SecureConfig {
                known: cast.is_closed.then_some(file),
                least: cast.least(),
                ..SecureConfig::new(Self::SECRET)
            };
            let rounds = Worker::open(&dir, &name, &settings);
            Worker { name, dir, settings, rounds }
        });
        let workers = workers.collect();
        Self {
            dice: SeededRng::new(seed, "liar"),
            run: RUN.parse().expect("a run's name"),
            workers,
            friends,
            groups: Vec::new(),
            uploads: Vec::new(),
            shares: BTreeMap::new(),
            unasked: 0,
        }
    }

    /// Returns a random number below `sides`.
    pub(super) fn roll(&mut self, sides: usize) -> usize {
        (self.dice.unit() * sides as f64) as usize
    }

    /// Number of honest workers.
    pub(super) fn count(&self) -> usize {
        self.workers.len()
    }

    pub(super) fn introductions(&self, workers: impl IntoIterator<Item = usize>) -> Vec<KeyAnnouncement> {
        let introduce = |at: usize| self.workers[at].rounds.introduce(&self.run).expect("a disk that works");
        workers.into_iter().map(introduce).collect()
    }

    /// Creates a masking group and returns its index, or `None` if the group is invalid. `sizes` overrides
    /// the default parameters.
    pub(super) fn create_group(
        &mut self,
        round: u64,
        task: u8,
        mut members: Vec<KeyAnnouncement>,
        sizes: Option<GroupSizes>,
    ) -> Option<usize> {
        members.sort_by(|a, b| a.worker.cmp(&b.worker));
        let task = [task; 32];
        let length = LENGTH as u64;
        let width = WordWidth::Bits64;
        let terms = RoundParameters { run: RUN.to_owned(), round, task, width, length, min_updates: 2 };
        let group = match sizes {
            Some(sizes) => MaskingGroup::with_sizes(terms, members, sizes),
            None => MaskingGroup::new(terms, members),
        };
        self.groups.push(group.ok()?);
        Some(self.groups.len() - 1)
    }

    pub(super) fn circle(&self, group: usize) -> &MaskingGroup {
        &self.groups[group]
    }

    /// Asks a worker for an update on `task`, masked for a group. Each value of `change` stands for a
    /// different update.
    pub(super) fn ask_for_an_upload(
        &mut self,
        worker: usize,
        group: usize,
        task: u8,
        change: u8,
    ) -> Option<usize> {
        let announced = &self.groups[group];
        let round = announced.terms().round;
        let task = [task; 32];
        let update = [change; 32];
        let asked = &mut self.workers[worker];
        let masked = refusable(asked.rounds.accept_group(&self.run, announced.clone()))
            .and_then(|()| refusable(asked.rounds.mask(&self.run, round, &task, update, LENGTH)))?;
        let from = asked.name.clone();
        let sent = Upload { from, worker: Some(worker), group, task, change, masked };
        // A retry has the same bytes.
        let is_same = |upload: &Upload| {
            (&upload.masked, upload.task, upload.change) == (&sent.masked, sent.task, sent.change)
        };
        let before = self.uploads.iter().position(is_same);
        Some(before.unwrap_or_else(|| {
            self.uploads.push(sent);
            self.uploads.len() - 1
        }))
    }

    /// Collects uploads from all group members that do not refuse, including colluders.
    pub(super) fn collect(&mut self, group: usize) -> Vec<usize> {
        let task = self.groups[group].terms().task;
        let names: Vec<String> = self.workers.iter().map(|worker| worker.name.clone()).collect();
        let is_in = |name: &String| self.groups[group].index(name).is_some();
        let there: Vec<usize> = (0..names.len()).filter(|at| is_in(&names[*at])).collect();
        let mut uploads: Vec<usize> = there
            .into_iter()
            .filter_map(|worker| self.ask_for_an_upload(worker, group, task[0], 0))
            .collect();
        for friend in self.friends.clone() {
            let Some(masked) = friend.index(self.circle(group)).and_then(|_| friend.mask(self.circle(group)))
            else {
                continue;
            };
            uploads.push(self.uploads.len());
            self.uploads.push(Upload { from: friend.name, worker: None, group, task, change: 0, masked });
        }
        uploads
    }

    /// Builds a set from these uploads, with at most one per member.
    pub(super) fn plan(&self, group: usize, uploads: &[usize]) -> WantedSum {
        let place = |at: &usize| Some((self.groups[group].index(&self.uploads[*at].from)?, *at));
        WantedSum { group, uploads: uploads.iter().filter_map(place).collect(), votes: BTreeMap::new() }
    }

    fn salts(&self, plan: &WantedSum) -> BTreeMap<usize, Salt> {
        let group = &self.groups[plan.group];
        let salt = |at: usize| read(group, &self.uploads[at].masked).receipt().salt;
        plan.uploads.iter().map(|(index, at)| (*index, salt(*at))).collect()
    }

    /// Asks a worker for its vote. Colluders vote for every set.
    pub(super) fn ask_for_a_vote(&mut self, worker: usize, plan: &mut WantedSum) {
        let salts = self.salts(plan);
        let group = &self.groups[plan.group];
        for friend in &self.friends {
            let number = friend.index(group).and_then(|index| number(group, index));
            if let Some((number, signature)) = number.zip(friend.vote(group, &salts)) {
                plan.votes.insert(number, signature);
            }
        }
        let asked = &mut self.workers[worker];
        let Some(number) = group.index(&asked.name).and_then(|index| number(group, index)) else { return };
        let voted = refusable(asked.rounds.accept_group(&self.run, group.clone()))
            .and_then(|()| refusable(asked.rounds.vote(&self.run, group.terms().round, salts)));
        plan.votes.extend(voted.map(|signature| (number, signature)));
    }

    /// Asks a worker for its shares, first with the real votes and then with forged ones in place of the
    /// missing votes.
    pub(super) fn ask_for_shares(&mut self, worker: usize, plan: &WantedSum) {
        let group = &self.groups[plan.group];
        let uploads = &self.uploads;
        let asked = &mut self.workers[worker];
        let Some(number) = group.index(&asked.name).and_then(|index| number(group, index)) else { return };
        if refusable(asked.rounds.accept_group(&self.run, group.clone())).is_none() {
            return;
        }
        let parts =
            plan.uploads.iter().map(|(index, at)| (*index, read(group, &uploads[*at].masked))).collect();
        let set: BTreeSet<usize> = plan.uploads.keys().copied().collect();
        let sealed = bundle(group, number, &parts);
        let wanted = group.required_seeds(&set);
        let mut forged = plan.votes.clone();
        if let Some(vote) = plan.votes.values().next() {
            (0..group.helper_indices().len()).for_each(|helper| {
                forged.entry(helper).or_insert_with(|| vote.clone());
            });
        }
        for votes in [plan.votes.clone(), forged] {
            let opening = ShareRequest { set: set.clone(), votes, sealed: sealed.clone() };
            if let Some(shares) = refusable(asked.rounds.reveal(&self.run, group.terms().round, opening)) {
                self.unasked += (shares.len() / 32).saturating_sub(wanted.len());
                for secret in &wanted {
                    self.shares.entry((plan.uploads[&secret.of], *secret)).or_default().insert(number);
                }
                return;
            }
        }
    }

    /// Asks all workers for their votes, then for their shares.
    pub(super) fn open(&mut self, plan: &mut WantedSum) {
        for worker in 0..self.workers.len() {
            self.ask_for_a_vote(worker, plan);
        }
        for worker in 0..self.workers.len() {
            self.ask_for_shares(worker, plan);
        }
    }

    pub(super) fn lie_to(&mut self, worker: usize, lie: Deception, round: u64) {
        let Worker { name, dir, settings, rounds } = &mut self.workers[worker];
        match lie {
            Deception::Nothing => {}
            Deception::Restart => *rounds = Worker::open(dir, name, settings),
            Deception::RoundClosed => rounds.on_round_committed(&self.run, round).expect("a disk that works"),
            Deception::RunOver => rounds.on_run_ended(&self.run).expect("a disk that works"),
            Deception::OtherHistory => {
                for history in [1, 0] {
                    rounds.set_history(history);
                    rounds.introduce(&self.run).expect("a disk that works");
                }
            }
        }
    }

    pub(super) fn lie_to_all(&mut self, lie: Deception, round: u64) {
        (0..self.workers.len()).for_each(|worker| self.lie_to(worker, lie, round));
    }

    /// Restores a worker from a backup that has its keys but no record of their use.
    pub(super) fn restore_from_backup(&mut self, worker: usize) {
        let record = self.workers[worker].dir.path().join(format!("secure/{RUN}.record"));
        fs::remove_file(record).expect("it has taken part");
        self.lie_to(worker, Deception::Restart, 0);
    }

    /// Shares that were given beyond those that a set needs.
    pub(super) fn unasked(&self) -> usize {
        self.unasked
    }

    /// Returns the masks that the coordinator can compute: those of colluders, and those with enough revealed
    /// shares.
    fn known(&self) -> BTreeSet<Tag> {
        let mut known = BTreeSet::new();
        for (at, upload) in self.uploads.iter().enumerate().filter(|(_, upload)| upload.worker.is_some()) {
            let group = &self.groups[upload.group];
            let (index, tags) = self.tags(upload);
            // A colluder with the same mask can also decrypt the shares sealed for it.
            let mut helpers = BTreeSet::new();
            for friend in &self.friends {
                let mask = friend.index(group).zip(friend.mask_with(group, index));
                if let Some((with, mask)) = mask.filter(|(_, mask)| tags.values().any(|tag| tag == mask)) {
                    known.insert(mask);
                    helpers.extend(number(group, with));
                }
            }
            for (with, tag) in tags {
                let given = self.shares.get(&(at, MaskSeedId { of: index, with }));
                let helpers: BTreeSet<_> = helpers.iter().chain(given.into_iter().flatten()).collect();
                if helpers.len() >= group.sizes().threshold() {
                    known.insert(tag);
                }
            }
        }
        known
    }

    /// Returns the sender's index and the upload's mask tags, keyed by the neighbour that shares each mask.
    fn tags(&self, upload: &Upload) -> (usize, BTreeMap<Option<usize>, Tag>) {
        let group = &self.groups[upload.group];
        let index = group.index(&upload.from).expect("a member sent it");
        let with = [None].into_iter().chain(group.neighbours(index).into_iter().map(Some));
        (index, with.zip(read(group, &upload.masked).receipt().tags).collect())
    }

    /// Returns each sum that the coordinator can compute, as coefficients of the honest updates.
    pub(super) fn sums(&self) -> Vec<Vec<(HiddenUpdate, i64)>> {
        let row = |(update, upload): (usize, &Upload)| {
            let (index, tags) = self.tags(upload);
            let sign = |with: Option<usize>| if with.is_none_or(|with| with > index) { 1 } else { -1 };
            Row { update, masks: tags.into_iter().map(|(with, tag)| (tag, sign(with))).collect() }
        };
        let honest = self.uploads.iter().enumerate().filter(|(_, upload)| upload.worker.is_some());
        let update = |(at, times): (usize, i64)| {
            let Upload { worker, group, task, .. } = &self.uploads[at];
            let round = self.groups[*group].terms().round;
            (
                HiddenUpdate { worker: worker.expect("only rows of honest workers"), round, task: task[0] },
                times,
            )
        };
        let sums = unmasked_combinations(&honest.map(row).collect::<Vec<_>>(), &self.known());
        sums.into_iter().map(|sum| sum.into_iter().map(update).collect()).collect()
    }
}

fn read<'a>(group: &MaskingGroup, masked: &'a UploadMasking) -> UploadTrailer<'a> {
    UploadTrailer::read(group, &masked.sealed).expect("circles of a set have one size")
}

/// Returns a member's index among the helpers.
fn number(group: &MaskingGroup, index: usize) -> Option<usize> {
    group.helper_indices().binary_search(&index).ok()
}

/// Converts a worker's refusal to `None`, and panics on a disk error.
fn refusable<T>(given: Result<T, SecureAggregationError>) -> Option<T> {
    match given {
        Err(SecureAggregationError::Disk(error)) => panic!("{error}"),
        given => given.ok(),
    }
}
