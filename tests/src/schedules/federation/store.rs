//! The virtual coordinator's disk, which survives a crash.

use super::world::World;
use crate::schedules::{Millis, Mutation, invariants};
use algorithms::{MODEL, Vector, Vectors, compress::DownloadDecoder};
use coordinator::{closing::digests, store::RunRecord};
use privacy::PrivacyJournal;
use proto::{digest::Digest, event::RunEvent};
use site::message::RemoteVector;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The coordinator's disk.
#[derive(Debug, Clone)]
pub(super) struct VirtualStore {
    pub(super) record: RunRecord,
    /// Privacy ledger of the data set.
    pub(super) ledger: Option<PrivacyJournal>,
    pub(super) quarantine: BTreeSet<String>,
    pub(super) log: EventLog,
    /// Time until which writes fail.
    pub(super) fails_until: Millis,
    /// The durable contents after a failed sync, kept until everything has been rewritten.
    synced: Option<Box<Self>>,
    /// Planted defect: treat readable data as durable even after a failed sync.
    is_trusted: bool,
    /// The backup, if one was taken.
    backup: Option<Box<Self>>,
    /// Number of rounds up to which losses from a restore have been charged.
    pub(super) noted: u64,
    /// Vectors by digest.
    blobs: BTreeMap<Digest, Vector>,
    /// Vectors to retain: those needed now, and those needed before the last commit.
    kept: [BTreeSet<Digest>; 2],
}

impl VirtualStore {
    pub(super) fn new(
        world: &World,
        record: RunRecord,
        ledger: Option<PrivacyJournal>,
        server: &Vectors,
    ) -> Self {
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

    /// Returns whether writes currently fail.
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

    /// Returns the reference to a vector for use in an assignment.
    pub(super) fn wanted(&self, name: &str, digest: Digest) -> Option<RemoteVector> {
        let length = self.blobs.get(&digest)?.len() as u64;
        Some(RemoteVector { name: name.to_owned(), digest, length, encoded: self.record.encoding_of(digest) })
    }

    /// Returns the last committed round that aggregated an update from `worker`.
    pub(super) fn counted(&self, worker: &str) -> Option<u64> {
        self.record.committed.get(worker).copied()
    }

    /// Writes vectors and returns their digests.
    pub(super) fn put_all(&mut self, vectors: &Vectors) -> BTreeMap<String, Digest> {
        let digests = digests(vectors);
        self.blobs.extend(digests.values().copied().zip(vectors.values().cloned()));
        digests
    }

    /// Writes an update that no record references yet.
    pub(super) fn put_update(&mut self, values: Vec<f32>) -> Digest {
        let digest = Digest::hash_vector(&values);
        self.blobs.insert(digest, Arc::new(values));
        self.kept[0].insert(digest);
        digest
    }

    /// Deletes unreferenced vectors, as `Fleet::collect_vectors` does. `needed` lists those of the current
    /// record.
    pub(super) fn collect(&mut self, needed: BTreeSet<Digest>) {
        self.kept.swap(0, 1);
        self.kept[0] = needed;
        let kept = &self.kept;
        self.blobs.retain(|digest, _| kept.iter().any(|kept| kept.contains(digest)));
    }

    /// Resets retention on restart, so that vectors used only by the crashed process can be collected.
    pub(super) fn restart(&mut self) {
        self.kept = [self.record.digests(), BTreeSet::new()];
    }

    /// Simulates a failed sync, after which writes fail until `until`. Later writes are readable, but become
    /// durable only once everything has been rewritten.
    pub(super) fn fail_sync(&mut self, until: Millis) {
        self.fails_until = self.fails_until.max(until);
        if self.synced.is_none() {
            self.synced = Some(Box::new(Self { backup: None, ..self.clone() }));
        }
    }

    /// Simulates a power failure, which discards everything that is not durable.
    pub(super) fn crash(&mut self) {
        if let Some(synced) = self.synced.take() {
            *self = Self { backup: self.backup.take(), ..*synced };
        }
        self.log.crash();
    }

    /// Takes a backup of the whole store.
    pub(super) fn back_up(&mut self) {
        self.backup = Some(Box::new(Self { backup: None, synced: None, ..self.clone() }));
    }

    /// Replaces the store with its backup. Returns false if there is none.
    pub(super) fn restore(&mut self) -> bool {
        let Some(backup) = self.backup.take() else { return false };
        *self = *backup;
        self.log.crash();
        true
    }

    /// Replaces the record and syncs the log, in one transaction.
    pub(super) fn save(&mut self, record: &RunRecord) {
        if !self.is_trusted {
            // Rewrite everything, as `coordinator::store` does after an error.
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

    /// Returns the digest of the model that a worker decodes from the stored encoding.
    fn decoded_model(&self) -> Option<Digest> {
        let encoding = self.record.encoding_of(self.record.vectors[MODEL])?;
        let start = match encoding.base {
            Some(base) => self.fetch(&base)?.to_vec(),
            None => vec![0.0; self.record.length as usize],
        };
        let bytes = proto::chunk::bytes_of(&self.fetch(&encoding.digest)?);
        Some(Digest::hash_vector(DownloadDecoder::new(encoding.format, start).push(&bytes)))
    }

    /// Checks that an assignment is durable before it is sent, and that the worker is not quarantined.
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
        if world.spec.download.is_some() && round > 0 && self.decoded_model() != self.record.model_of(round) {
            world.require("download", Err(format!("the encoding of round {round} does not give its model")));
        }
        if self.quarantine.contains(worker) {
            let detail = format!("{worker} is in quarantine and was asked for round {round}");
            world.require("quarantine", Err(detail));
        }
    }
}

/// The event log. Each event is durable, written but not synced, or only in memory.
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

    /// Planted defect: drops the events that are only in memory.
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

    /// Returns whether the log records the commit of `round`.
    pub(super) fn has_commit(&self, round: u64) -> bool {
        let committed = |event: &RunEvent| matches!(event, RunEvent::RoundCommitted { round: said, .. } if *said == round);
        self.stored.iter().any(|(_, event)| committed(event))
    }
}
