//! A virtual worker's upload in a private run. `training::ClientRound` clips or noises it, the worker
//! persists it, and with local noise the worker first charges it to its own privacy ledger.
//!
//! The toy data has no records. Under DP-SGD, the randomness of the local run stands in for noisy steps.

use super::{virtual_worker::JobStep, world::World};
use crate::schedules::{Mutation, invariants};
use algorithms::{Vectors, seed};
use privacy::{PrivacyJournal, sampler::NoiseKey};
use proto::digest::Digest;
use site::{
    client_state::{DurableClientState, PendingUpload},
    message::Assignment,
};
use std::{collections::BTreeMap, sync::Arc};
use training::{
    ClientRound, LocalNoise, LocalRunFn, NoiseShareEncoder, PreparedUpload, PrivacyPlan, UploadPrivacy,
};

/// The privacy settings that all workers of a run share.
#[derive(Debug)]
pub(super) struct SharedPrivacySettings {
    /// The guarantee that each worker enforces locally.
    plan: Option<Arc<PrivacyPlan>>,
    /// Generator of distributed noise shares.
    maker: Option<NoiseShareEncoder>,
}

impl SharedPrivacySettings {
    pub(super) fn new(world: &World) -> Self {
        let kept = "the schedule's promise can be kept";
        let algorithm = world.algorithm.as_ref();
        let dimension = world.schedule.dimension;
        Self {
            plan: PrivacyPlan::for_run(&world.spec, algorithm, dimension).expect(kept).map(Arc::new),
            maker: NoiseShareEncoder::for_run(&world.spec, algorithm, dimension).expect(kept),
        }
    }
}

/// Outcome of a write to a worker's ledger.
#[derive(Debug, Clone, Copy)]
pub(super) enum ChargeOutcome {
    /// The upload is charged to the ledger.
    Done,
    /// Only half of the ledger entry was written.
    Half,
    DiskFull,
}

/// A worker's privacy state, all of which survives a crash.
#[derive(Debug)]
pub(super) struct WorkerPrivacy {
    /// Name of the worker.
    name: String,
    sealing: Arc<SharedPrivacySettings>,
    /// Number of local runs so far. Each gets its own secret.
    keys: u64,
    /// The privacy ledger as stored on disk.
    ledger: String,
    /// Digests of the noised uploads that the worker has sent, by round and basis.
    left: BTreeMap<(u64, Digest), Digest>,
}

impl WorkerPrivacy {
    pub(super) fn new(name: String, sealing: Arc<SharedPrivacySettings>) -> Self {
        Self { name, sealing, keys: 0, ledger: String::new(), left: BTreeMap::new() }
    }

    /// Derives a unique secret for a local run.
    fn draw_key(&mut self, from: u64) -> NoiseKey {
        self.keys += 1;
        let mut bits = [0; 32];
        for (part, chunk) in (0_u64..).zip(bits.chunks_mut(8)) {
            let word = seed::derive(from, "local secret", &[seed::hash_name(&self.name), self.keys, part]);
            chunk.copy_from_slice(&word.to_le_bytes());
        }
        NoiseKey::new(bits)
    }

    /// Runs the worker's round, and clips or noises the upload as the run requires.
    pub(super) fn client_round(
        &mut self,
        world: &World,
        order: &Assignment,
        down: Vectors,
        state: &Vectors,
        engine: LocalRunFn<'_>,
    ) -> PreparedUpload {
        let key = self.draw_key(world.schedule.seed);
        let release = key.release(0);
        let private = self.sealing.plan.as_ref().map(|plan| LocalNoise::new(Arc::clone(plan), key));
        let privacy = UploadPrivacy {
            maker: self.sealing.maker.as_ref(),
            private: private.as_ref(),
            clip_norm: order.clip_norm,
            layers: &[],
            key: &release,
            round: order.round,
        };
        let round = ClientRound {
            spec: &world.spec,
            algorithm: world.algorithm.as_ref(),
            packing: None,
            own: None,
            client: &self.name,
            lr: order.lr,
            privacy,
        };
        round.run(down, state, engine, &mut |_| ()).expect("training stays finite").vectors
    }

    /// Returns the first step after training: charging the ledger if required, or else uploading.
    pub(super) fn before_offer(&self, world: &World) -> JobStep {
        let pays = self.sealing.plan.is_some() && !world.has(Mutation::OfferUnpaid);
        if pays { JobStep::Pay } else { JobStep::Offer }
    }

    /// Charges the upload to the ledger, as `site::ledger` does. Writes are not atomic, so a worker may
    /// crash halfway through an entry. Returns `None` if the run has no local noise or the ledger is
    /// unreadable.
    pub(super) fn charge(
        &mut self,
        world: &mut World,
        order: &Assignment,
        pending: &PendingUpload,
        whole: bool,
        is_disk_full: bool,
    ) -> Option<ChargeOutcome> {
        let plan = self.sealing.plan.as_ref()?;
        let spec = plan.spec();
        let (mut text, mut journal) = match PrivacyJournal::parse(&self.ledger) {
            Ok(journal) => (String::new(), journal),
            Err(_) if !self.ledger.contains('\n') => {
                let journal = PrivacyJournal::open(&world.spec.data.name, spec.unit(), spec.adjacency());
                (journal.export(), journal)
            }
            Err(error) => {
                world.require("left", Err(format!("{}: {error}", self.name)));
                return None;
            }
        };
        let run = world.run.as_str();
        let round = order.round + 1;
        let by_round = world.has(Mutation::PayByRound) && journal.is_charged(run, round);
        let digest = pending.digest.to_string();
        let line = journal.charge_once(run, round, plan.cost().clone(), &digest);
        let line = line.expect("the event is one of the ledger's unit").filter(|_| !by_round);
        let Some(line) = line else { return Some(ChargeOutcome::Done) };
        if is_disk_full {
            return Some(ChargeOutcome::DiskFull);
        }
        text.push_str(&line);
        let (first, rest) = text.split_at(text.len() / 2);
        if world.has(Mutation::KeepHalfALine) {
            self.ledger.push_str(if whole { rest } else { first });
        } else {
            let complete = self.ledger.rfind('\n').map_or(0, |end| end + 1);
            self.ledger.truncate(complete);
            self.ledger.push_str(if whole { &text } else { first });
        }
        Some(if whole { ChargeOutcome::Done } else { ChargeOutcome::Half })
    }

    /// Checks that an outgoing upload has been charged and cannot be regenerated with different noise.
    pub(super) fn check_outgoing(
        &mut self,
        world: &mut World,
        pending: &PendingUpload,
        disk: &DurableClientState,
    ) {
        let SharedPrivacySettings { plan, maker } = self.sealing.as_ref();
        if plan.is_none() && maker.is_none() {
            return;
        }
        if plan.is_some() {
            world.require("left", invariants::upload_is_charged(&self.name, &pending.digest, &self.ledger));
        }
        let key = (pending.round, pending.basis);
        let stored = disk.pending.as_ref().map(|pending| &pending.digest);
        let checked =
            invariants::upload_is_persisted(&self.name, &pending.digest, stored, self.left.get(&key));
        world.require("sealed", checked);
        self.left.insert(key, pending.digest);
    }
}
