//! The disk of the virtual coordinator: what survives its death.

use super::world::World;
use crate::schedules::{Millis, Mutation, invariants};
use algorithms::{Vector, Vectors};
use coordinator::{closing::digests, store::RunRecord};
use privacy::Journal;
use proto::{digest::Digest, event::RunEvent};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use worker::message::Wanted;

/// The coordinator's disk.
#[derive(Debug, Clone)]
pub(super) struct Store {
    pub(super) record: RunRecord,
    /// Privacy ledger of the data set.
    pub(super) ledger: Option<Journal>,
    pub(super) quarantine: BTreeSet<String>,
    pub(super) log: EventLog,
    /// End of the time in which it takes no writes.
    pub(super) fails_until: Millis,
    /// Content of the disk since a sync failed, until all is written anew.
    synced: Option<Box<Self>>,
    /// Whether it is taken for what can be read, after a failed sync, too: a defect.
    is_trusted: bool,
    /// An older copy.
    backup: Option<Box<Self>>,
    /// Rounds up to which it is known that they are missing, since a copy was put back.
    pub(super) noted: u64,
    /// Vectors by content.
    blobs: BTreeMap<Digest, Vector>,
    /// Vectors that are needed, and those that were before the last commit.
    kept: [BTreeSet<Digest>; 2],
}

impl Store {
    pub(super) fn new(world: &World, record: RunRecord, ledger: Option<Journal>, server: &Vectors) -> Self {
        let mut store = Self {
            record,
            ledger,
            quarantine: BTreeSet::new(),
            log: EventLog::default(),
            fails_until: 0,
            synced: None,
            is_trusted: world.has(Mutation::TrustFailedSync),
            backup: None,
            noted: 0,
            blobs: BTreeMap::new(),
            kept: Default::default(),
        };
        store.put_all(server);
        store
    }

    /// Whether it takes no writes.
    pub(super) fn fails(&self, world: &World) -> bool {
        world.now < self.fails_until
    }

    pub(super) fn fetch(&self, digest: &Digest) -> Option<Vector> {
        self.blobs.get(digest).cloned()
    }

    /// Whether a vector can be fetched.
    pub(super) fn has(&self, digest: Digest) -> bool {
        self.blobs.contains_key(&digest)
    }

    /// The server's vectors after the last committed round.
    pub(super) fn vectors(&self) -> Vectors {
        let named = |(name, digest): (&String, &Digest)| Some((name.clone(), self.fetch(digest)?));
        self.record.vectors.iter().filter_map(named).collect()
    }

    /// A vector as an assignment names it.
    pub(super) fn wanted(&self, name: &str, digest: Digest) -> Option<Wanted> {
        let length = self.blobs.get(&digest)?.len() as u64;
        Some(Wanted { name: name.to_owned(), digest, length })
    }

    /// Last committed round that counted a worker.
    pub(super) fn counted(&self, worker: &str) -> Option<u64> {
        self.record.committed.get(worker).copied()
    }

    /// Writes vectors; gives their digests.
    pub(super) fn put_all(&mut self, vectors: &Vectors) -> BTreeMap<String, Digest> {
        let digests = digests(vectors);
        self.blobs.extend(digests.values().copied().zip(vectors.values().cloned()));
        digests
    }

    /// Writes an update that no record names yet.
    pub(super) fn put_update(&mut self, values: Vec<f32>) -> Digest {
        let digest = Digest::of_vector(&values);
        self.blobs.insert(digest, Arc::new(values));
        self.kept[0].insert(digest);
        digest
    }

    /// Removes vectors that nobody needs, as `Fleet::collect_vectors`; `needed` are those of the present record.
    pub(super) fn collect(&mut self, needed: BTreeSet<Digest>) {
        self.kept.swap(0, 1);
        self.kept[0] = needed;
        let kept = &self.kept;
        self.blobs.retain(|digest, _| kept.iter().any(|kept| kept.contains(digest)));
    }

    /// The coordinator starts: what only a dead one needed may go at the next collection.
    pub(super) fn restart(&mut self) {
        self.kept = [self.record.digests(), BTreeSet::new()];
    }

    /// A sync fails, and those who write hear of it until `until`. What they write from then on can be read, and is on
    /// the disk only once everything was written anew.
    pub(super) fn fail_sync(&mut self, until: Millis) {
        self.fails_until = self.fails_until.max(until);
        if self.synced.is_none() {
            self.synced = Some(Box::new(Self { backup: None, ..self.clone() }));
        }
    }

    /// The machine loses power: what is on the disk stays.
    pub(super) fn crash(&mut self) {
        if let Some(synced) = self.synced.take() {
            *self = Self { backup: self.backup.take(), ..*synced };
        }
        self.log.crash();
    }

    /// Copies everything.
    pub(super) fn back_up(&mut self) {
        self.backup = Some(Box::new(Self { backup: None, synced: None, ..self.clone() }));
    }

    /// Puts the copy in the place of everything; false if there is none.
    pub(super) fn restore(&mut self) -> bool {
        let Some(backup) = self.backup.take() else { return false };
        *self = *backup;
        self.log.crash();
        true
    }

    /// Replaces the record and syncs the log, in one transaction.
    pub(super) fn save(&mut self, record: &RunRecord) {
        if !self.is_trusted {
            // Written anew, as `coordinator::store` does after each error.
            self.synced = None;
        }
        self.record.clone_from(record);
        self.log.append();
        self.log.sync();
    }

    pub(super) fn check_log(&self, world: &mut World) {
        let checked = invariants::log(&self.log.stored, world.report.rounds.len());
        world.require("log", checked);
    }

    /// Checks an assignment: the disk must know of it, and nobody in quarantine is asked.
    pub(super) fn check_assignment(&self, world: &mut World, worker: &str, round: u64) {
        let opening = self.record.opening.as_ref();
        let known = match &self.record.async_state {
            Some(async_state) => {
                let model = self.record.versions.get(&round);
                async_state.tasks.get(worker) == Some(&round) && model.is_some_and(|digest| self.has(*digest))
            }
            None => opening.is_some_and(|opening| {
                opening.round == round && opening.cohort.iter().any(|member| member == worker)
            }),
        };
        if !known {
            let detail = format!("{worker} is asked for round {round}, the disk has {opening:?}");
            world.require("announced", Err(detail));
        }
        if self.quarantine.contains(worker) {
            let detail = format!("{worker} is in quarantine and was asked for round {round}");
            world.require("quarantine", Err(detail));
        }
    }
}

/// The event log: lines that a crash keeps, lines that it may take, lines that are in memory only.
#[derive(Debug, Default, Clone)]
pub(super) struct EventLog {
    pub(super) stored: Vec<(u64, RunEvent)>,
    durable: usize,
    buffer: Vec<(u64, RunEvent)>,
    next: u64,
}

impl EventLog {
    pub(super) fn push(&mut self, event: RunEvent) {
        self.buffer.push((self.next, event));
        self.next += 1;
    }

    pub(super) fn append(&mut self) {
        self.stored.append(&mut self.buffer);
    }

    /// Drops the lines in memory: a defect.
    pub(super) fn lose(&mut self) {
        self.buffer.clear();
    }

    fn sync(&mut self) {
        self.durable = self.stored.len();
    }

    pub(super) fn crash(&mut self) {
        self.stored.truncate(self.durable);
        self.buffer.clear();
        self.next = self.stored.last().map_or(0, |(sequence, _)| sequence + 1);
    }

    /// Whether the log says that a round is committed.
    pub(super) fn tells_of(&self, round: u64) -> bool {
        let committed = |event: &RunEvent| matches!(event, RunEvent::RoundCommitted { round: said, .. } if *said == round);
        self.stored.iter().any(|(_, event)| committed(event))
    }
}
