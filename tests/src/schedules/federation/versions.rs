//! Asynchronous runs in the virtual coordinator, mirroring `coordinator::run::asynchronous`. An update is
//! durable before the machine sees it, and each version is built from the stored updates.

use super::{store::VirtualStore, uploads::mean_of, world::World};
use crate::schedules::{Mutation, invariants};
use algorithms::{
    MODEL, Vector, Vectors,
    fold::{accumulators, fold_into},
    staleness::fedasync_change,
};
use coordinator::{machine::BufferedUpdate, store::RunRecord};
use proto::digest::Digest;
use spec::AsyncSpec;
use std::sync::Arc;

/// The updates of an asynchronous run, tracked across coordinator restarts.
#[derive(Debug, Default)]
pub(super) struct AsyncUpdates {
    /// Updates of committed versions.
    counted: invariants::UpdateSet,
    /// Updates that were confirmed to their workers.
    told: invariants::UpdateSet,
}

impl AsyncUpdates {
    /// Records that the version built from `buffer` is durable.
    pub(super) fn count(&mut self, buffer: &[BufferedUpdate]) {
        self.counted.extend(buffer.iter().map(|one| (one.worker.clone(), one.version)));
    }

    /// Records and checks a confirmation sent to a worker.
    pub(super) fn record_confirmation(
        &mut self,
        world: &mut World,
        store: &VirtualStore,
        worker: &str,
        version: u64,
    ) {
        if let Some(async_state) = &store.record.async_state {
            world.require(
                "told",
                invariants::confirmation_is_durable(worker, version, &self.counted, async_state),
            );
            self.told.insert((worker.to_owned(), version));
        }
    }

    /// Checks at the end of a run that no confirmed update was lost. `last` is the final buffer.
    pub(super) fn check_end(&self, world: &mut World, last: &[BufferedUpdate]) {
        world.require("told", invariants::nothing_lost(&self.told, &self.counted, last));
    }
}

/// A model version to be built from a buffer of updates.
#[derive(Debug)]
pub(super) struct PendingVersion<'a> {
    pub(super) rules: AsyncSpec,
    pub(super) number: u64,
    pub(super) buffer: Vec<BufferedUpdate>,
    /// Record of the version before.
    pub(super) record: &'a RunRecord,
    pub(super) store: &'a VirtualStore,
}

impl PendingVersion<'_> {
    /// The mean of the buffer.
    pub(super) fn mean(mut self, world: &mut World, seen: &AsyncUpdates) -> Vectors {
        let most = self.rules.max_staleness();
        world.require("counted", invariants::aggregated_once(self.number, &self.buffer, &seen.counted, most));
        if world.has(Mutation::FreshWeight) {
            for one in &mut self.buffer {
                one.staleness = 0;
            }
        }
        let mean = match self.rules {
            AsyncSpec::FedBuff { .. } => self.folded(world),
            AsyncSpec::FedAsync { .. } => self.mixed(world),
        };
        let checked = self.by_definition(world, &mean);
        world.require("aggregate", checked);
        mean
    }

    fn fetch(&self, digest: Digest) -> Vector {
        self.store.fetch(&digest).expect("models and updates of the buffer are on the disk")
    }

    fn folded(&self, world: &World) -> Vectors {
        let mut sums = accumulators(world.algorithm.as_ref(), world.schedule.dimension);
        for accumulator in &mut sums {
            for one in &self.buffer {
                let weight = self.rules.weight(one.staleness);
                let (sum, scale) = accumulator.begin_parallel_add(&one.fold_facts());
                fold_into(sum, &self.fetch(one.kept.digest), scale * weight);
            }
        }
        mean_of(sums)
    }

    fn mixed(&self, world: &World) -> Vectors {
        let one = &self.buffer[0];
        let base = self.record.model_of(one.version).expect("the model of a buffered update is kept");
        let mut change = self.fetch(one.kept.digest).to_vec();
        let w = self.fetch(self.record.vectors[MODEL]);
        fedasync_change(&mut change, &self.fetch(base), &w, self.rules.weight(one.staleness) as f32);
        let into = world.algorithm.folds()[0].into.to_owned();
        Vectors::from([(into, Arc::new(change))])
    }

    /// Checks the mean against the papers' formulas in `f64`, recomputing staleness from the version numbers.
    fn by_definition(&self, world: &World, mean: &Vectors) -> Result<(), String> {
        let mean = mean.values().next().ok_or("no mean")?;
        let w = model_before(world, self.number);
        let examples: u64 = self.buffer.iter().map(|one| one.facts.examples).sum();
        for (k, mean) in mean.iter().enumerate() {
            let own = |one: &BufferedUpdate| f64::from(self.fetch(one.kept.digest)[k]);
            let weight = |one: &BufferedUpdate| self.rules.weight(self.number - one.version);
            let exact: f64 = match self.rules {
                AsyncSpec::FedBuff { .. } => {
                    let weighted = |one: &BufferedUpdate| one.facts.examples as f64 * weight(one) * own(one);
                    self.buffer.iter().map(weighted).sum::<f64>() / examples as f64
                }
                AsyncSpec::FedAsync { .. } => {
                    let one = &self.buffer[0];
                    let w = f64::from(w[k]);
                    weight(one) * (f64::from(model_before(world, one.version)[k]) + own(one) - w)
                }
            };
            if (f64::from(*mean) - exact).abs() > 1e-5 * (1.0 + exact.abs()) {
                let number = self.number;
                return Err(format!("element {k} of version {number} moves by {mean}, expected {exact}"));
            }
        }
        Ok(())
    }
}

/// Returns the model that workers train on in `version`, taken from the preceding commit.
fn model_before(world: &World, version: u64) -> Vector {
    let before = version.checked_sub(1).and_then(|round| world.report.rounds.get(round as usize));
    before.map_or_else(|| Arc::new(vec![0.0; world.schedule.dimension]), |round| Arc::clone(&round.model))
}
