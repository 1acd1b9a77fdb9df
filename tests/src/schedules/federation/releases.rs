//! Differential privacy in the virtual coordinator. It calls `coordinator::private` in the same way as
//! `coordinator::run::private`, and records every release across restarts.

use super::{
    store::VirtualStore,
    uploads::{RoundUploads, UploadCall},
    world::World,
};
use crate::schedules::{Mutation, invariants};
use algorithms::{Vectors, seed};
use coordinator::{
    machine::{RoundMachine, UpdateRejection},
    private::{PrivacyState, PrivateAggregator, QuantisedSum, RoundSecret},
    store::{RunRecord, charge_missing_rounds},
};
use privacy::{ClipNorm, PrivacyJournal};
use std::{collections::BTreeMap, num::NonZeroU64};

const GRID: &str = "a grid suits the norm";

/// The aggregator of a private run, and the release history used by the invariant checks.
#[derive(Debug)]
pub(super) struct PrivateReleases {
    aggregator: Option<PrivateAggregator>,
    /// Number of secrets given to the machine.
    secrets: u64,
    /// Every noised sum, with its noise.
    noised: Vec<invariants::NoisedSum>,
    /// The clipping norm for each round, as implied by the committed rounds.
    norms: BTreeMap<u64, f64>,
}

/// The context in which a round's mean is released.
#[derive(Debug)]
pub(super) struct Release<'a> {
    pub(super) round: u64,
    pub(super) participants: &'a [String],
    /// Secret that the round was opened with.
    pub(super) secret: Option<RoundSecret>,
    /// The coordinator's incarnation.
    pub(super) life: u32,
    /// The round in which that incarnation started.
    pub(super) began: u64,
}

impl PrivateReleases {
    pub(super) fn new(world: &World) -> Self {
        let aggregator =
            PrivateAggregator::from_spec(&world.spec, world.algorithm.as_ref(), world.schedule.dimension);
        let aggregator = aggregator.expect("the schedule's promise can be kept");
        Self { aggregator, secrets: 0, noised: Vec::new(), norms: BTreeMap::new() }
    }

    /// Initialises the privacy state in `record`, and returns a ledger charged with any cost due before the
    /// first round.
    pub(super) fn submit(&mut self, world: &World, record: &mut RunRecord) -> Option<PrivacyJournal> {
        let aggregator = self.aggregator.as_ref()?;
        let mut state = aggregator.start().expect("the operating system gives randomness");
        state.stream = state.stream.map(|_| secret(world, 0));
        self.norms.insert(0, state.norm.get());
        record.privacy = Some(state);
        let unit = aggregator.spec().unit();
        let adjacency = aggregator.spec().adjacency();
        let mut ledger = Some(PrivacyJournal::open(&world.spec.data.name, unit, adjacency));
        if !world.has(Mutation::ReleaseBeforeLedger) {
            self.charge(world, &mut ledger, 0);
        }
        ledger
    }

    /// Resets the aggregator after a coordinator restart.
    pub(super) fn restart(&mut self) {
        self.aggregator = self.aggregator.as_ref().map(PrivateAggregator::restarted);
    }

    /// Forgets earlier releases after a restore. Later releases are charged again, so they may repeat a sum
    /// with different noise.
    pub(super) fn restore(&mut self) {
        self.noised.clear();
    }

    /// Charges the ledger for releases that a worker has seen but the restored store lacks.
    pub(super) fn pay_missing(
        &self,
        world: &World,
        ledger: &mut Option<PrivacyJournal>,
        observed_rounds: u64,
        missing: NonZeroU64,
    ) {
        let (Some(aggregator), Some(ledger)) = (&self.aggregator, ledger) else { return };
        if let Some(event) = aggregator.cost(1) {
            charge_missing_rounds(ledger, world.run.as_str(), observed_rounds, event, missing)
                .expect("the event is one of the ledger's unit");
        }
    }

    /// Gives the machine a secret if it needs one.
    pub(super) fn supply_secret(&mut self, world: &World, machine: &mut RoundMachine) {
        if machine.needs_secret() {
            self.secrets += 1;
            machine.provide_secret(secret(world, self.secrets));
        }
    }

    /// Charges a release to the ledger at most once, as `VirtualStore::release` does.
    pub(super) fn charge(&self, world: &World, ledger: &mut Option<PrivacyJournal>, release: u64) {
        let (Some(aggregator), Some(ledger)) = (&self.aggregator, ledger) else { return };
        let run = world.run.as_str();
        if let Some(event) = aggregator.cost(release).filter(|_| !ledger.is_charged(run, release)) {
            ledger.release(run, release, event.clone()).expect("the event is one of the ledger's unit");
        }
    }

    /// Returns the aggregator and privacy state if the run uses a noised sum instead of ordinary
    /// accumulators.
    fn summing<'a>(&'a self, record: &'a RunRecord) -> Option<(&'a PrivateAggregator, &'a PrivacyState)> {
        let aggregator = self.aggregator.as_ref().filter(|aggregator| aggregator.adds_noise())?;
        Some((aggregator, record.privacy.as_ref()?))
    }

    /// Adds an update to the round's private sum. Returns `None` if the run uses ordinary accumulators.
    pub(super) fn add(
        &self,
        record: &RunRecord,
        uploads: &mut RoundUploads,
        call: &UploadCall,
    ) -> Option<Result<(), UpdateRejection>> {
        let (aggregator, state) = self.summing(record)?;
        let sum = uploads.sum.get_or_insert_with(|| aggregator.sum(state).expect(GRID));
        Some(add(aggregator, sum, call))
    }

    /// Computes the mean that a round releases, as the real commit does. Returns `None` if the run uses
    /// ordinary accumulators.
    pub(super) fn mean(
        &mut self,
        world: &mut World,
        uploads: &mut RoundUploads,
        record: &mut RunRecord,
        release: &Release<'_>,
    ) -> Option<Vectors> {
        let (aggregator, state) = self.summing(record)?;
        let aggregator = aggregator.clone();
        let fresh = || aggregator.sum(state).expect(GRID);
        let mut by_name = fresh();
        for call in uploads.accepted.values() {
            // An update that fails here was not accepted in the first place.
            let _ = add(&aggregator, &mut by_name, call);
        }
        let sum = uploads.sum.take().unwrap_or_else(fresh);
        world.require("once", invariants::no_double_counting(release.participants, &[sum.count()]));
        let same = if sum == by_name { Ok(()) } else { Err(format!("{sum:?} is {by_name:?} by names")) };
        world.require("aggregate", same);
        if aggregator.has_shares() {
            return Some(mean_of_shares(world, &aggregator, sum, release));
        }
        let state = record.privacy.as_mut()?;
        Some(self.noised_mean(world, &aggregator, &sum, state, release))
    }

    fn noised_mean(
        &mut self,
        world: &mut World,
        aggregator: &PrivateAggregator,
        sum: &QuantisedSum,
        state: &mut PrivacyState,
        release: &Release<'_>,
    ) -> Vectors {
        let Release { round, life: incarnation, began: started, .. } = *release;
        let kept = release.secret.clone().expect("a round with noise was opened with its secret");
        let fresh = |mutant: Mutation, kept: &RoundSecret| {
            if world.has(mutant) { secret(world, 1_000 + u64::from(incarnation)) } else { kept.clone() }
        };
        let mut noised = sum.clone();
        let mut moved = state.clone();
        moved.stream = moved.stream.map(|stream| fresh(Mutation::FreshNoise, &stream));
        let at = if world.has(Mutation::StreamFromStart) { round - started } else { round };
        let noise = |state: &mut PrivacyState, sum: &mut QuantisedSum, round: u64, secret: &RoundSecret| {
            aggregator.add_noise(state, sum, round, secret).expect("the noise is in bounds");
        };
        // Isolate the round's noise by adding it to an empty sum.
        let bare = |state: &PrivacyState| {
            let mut none = aggregator.sum(state).expect(GRID);
            noise(&mut state.clone(), &mut none, round, &kept);
            none.quanta().to_vec()
        };
        noise(&mut moved, &mut noised, at, &fresh(Mutation::FreshNoise, &kept));
        let added = if world.has(Mutation::NoiseOfTheRound) {
            bare(state)
        } else {
            noised.quanta().iter().zip(sum.quanta()).map(|(noised, sum)| noised - sum).collect()
        };
        if world.has(Mutation::FreshCount) {
            moved = state.clone();
            noise(&mut moved, &mut sum.clone(), round, &fresh(Mutation::FreshCount, &kept));
        }
        let mean = aggregator.means(&noised, world.spec.lr(round));
        let noisy_metrics = aggregator
            .release_metrics(sum, round, &fresh(Mutation::FreshMetrics, &kept))
            .expect("within bounds");
        let norm = moved.norm.get();
        let next = invariants::NoisedSum {
            round,
            sum: sum.quanta().to_vec(),
            noise: added,
            norm,
            told: noisy_metrics,
        };
        let checked = match &aggregator.plan().strategy {
            None => invariants::noise(&self.noised, &next),
            Some(_) => invariants::correlated(&self.noised, &next, &bare(state)),
        };
        (state.norm, state.adaptive) = (moved.norm, moved.adaptive);
        self.noised.push(next);
        world.require("noise", checked);
        mean
    }

    /// Checks that a durable round is in the ledger and that no worker exceeded its participation limit.
    pub(super) fn check(&mut self, world: &mut World, store: &VirtualStore, round: u64) {
        let (Some(aggregator), Some(ledger), Some(state)) =
            (&self.aggregator, &store.ledger, &store.record.privacy)
        else {
            return;
        };
        let before = aggregator.cost(0).is_some();
        let rounds = &world.report.rounds;
        let paid = invariants::releases_are_charged(rounds, ledger.entries(), world.run.as_str(), before);
        let capped = aggregator
            .spec()
            .participation()
            .map_or(Ok(()), |cap| invariants::capped(rounds, cap.most.get(), cap.separation.get()));
        self.norms.insert(round + 1, state.norm.get());
        world.require("paid", paid);
        world.require("capped", capped);
    }

    /// Returns the clipping norm to send to workers in a run with central noise.
    pub(super) fn norm_for(&self, world: &mut World, record: &RunRecord, round: u64) -> Option<ClipNorm> {
        let state = record.privacy.as_ref().filter(|_| world.spec.has_central_noise())?;
        world.require("norm", invariants::norm(round, state.norm.get(), &self.norms));
        Some(state.norm)
    }
}

fn mean_of_shares(
    world: &mut World,
    aggregator: &PrivateAggregator,
    mut sum: QuantisedSum,
    release: &Release<'_>,
) -> Vectors {
    let least = aggregator.plan().shares.map_or(0, |shares| shares.least().get());
    world.require("enough", invariants::enough_shares(release.participants.len(), least));
    // Planted defect: pad a round that has too few shares with noiseless zeros.
    while world.has(Mutation::FewShares) && (sum.count() as u64) < least {
        let zeros = vec![0.0; sum.quanta().len()];
        sum.add(&zeros).expect("zero is in the ring");
    }
    let lr = world.spec.lr(release.round);
    let rotation = world.spec.rotation(release.round);
    aggregator.release_shares(&sum, lr, rotation).expect("rounds with too few shares are not committed")
}

fn add(
    aggregator: &PrivateAggregator,
    sum: &mut QuantisedSum,
    call: &UploadCall,
) -> Result<(), UpdateRejection> {
    sum.add(&call.upload.values)?;
    aggregator.count(sum, Some(call.upload.header.train_loss));
    Ok(())
}

/// Derives a secret from the schedule's seed, so that runs are reproducible.
fn secret(world: &World, number: u64) -> RoundSecret {
    let mut bits = [0; 32];
    for (part, chunk) in (0_u64..).zip(bits.chunks_mut(8)) {
        let word = seed::derive(world.schedule.seed, "secret", &[number, part]);
        chunk.copy_from_slice(&word.to_le_bytes());
    }
    RoundSecret::new(bits)
}
