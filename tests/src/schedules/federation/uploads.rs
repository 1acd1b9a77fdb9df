//! The open round's updates in the virtual coordinator, accumulated by `algorithms` on arrival. They are also
//! retained, so that a check can aggregate them again in a different order.

use super::{network::Upload, world::World};
use crate::schedules::{Mutation, invariants};
use algorithms::{
    Vectors,
    fold::{Accumulator, Fold, UploadMetadata, accumulators},
};
use coordinator::private::QuantisedSum;
use std::{collections::BTreeMap, sync::Arc};
use worker::session::JobId;

/// An upload that the coordinator is handling.
#[derive(Debug, Clone)]
pub(super) struct UploadCall {
    pub(super) connection: u64,
    pub(super) worker: usize,
    pub(super) job: JobId,
    pub(super) upload: Upload,
}

impl UploadCall {
    fn facts(&self) -> UploadMetadata {
        let header = &self.upload.header;
        UploadMetadata { examples: header.examples, steps: header.steps, lr: header.lr }
    }

    /// Returns the named vector from the concatenated payload.
    fn vector(&self, shapes: &[(&str, usize)], wanted: &str) -> &[f32] {
        let before = shapes.iter().take_while(|(name, _)| *name != wanted).map(|(_, length)| length);
        let from: usize = before.sum();
        &self.upload.values[from..from + length_of(shapes, wanted)]
    }
}

fn length_of(shapes: &[(&str, usize)], wanted: &str) -> usize {
    shapes.iter().find(|(name, _)| *name == wanted).map_or(0, |(_, length)| *length)
}

/// Names and lengths of the vectors of an upload.
pub(super) fn shapes(world: &World) -> Vec<(&'static str, usize)> {
    world.spec.upload(world.algorithm.as_ref(), world.schedule.dimension)
}

/// Updates of the open round.
#[derive(Debug, Default)]
pub(super) struct RoundUploads {
    accumulators: Vec<Accumulator>,
    /// Sum of the updates in a private run, which does not use the accumulators.
    pub(super) sum: Option<QuantisedSum>,
    /// Accepted updates by their workers' names.
    pub(super) accepted: BTreeMap<String, UploadCall>,
    /// Workers in the order in which their updates came.
    arrivals: Vec<String>,
}

impl RoundUploads {
    pub(super) fn fold(&mut self, world: &World, call: &UploadCall) {
        if self.accumulators.is_empty() {
            self.accumulators = accumulators(world.algorithm.as_ref(), world.schedule.dimension);
        }
        let shapes = shapes(world);
        for accumulator in &mut self.accumulators {
            accumulator.accumulate(call.vector(&shapes, accumulator.fold().from), &call.facts());
        }
    }

    /// Remembers an update that was added.
    pub(super) fn accept(&mut self, worker: String, call: &UploadCall) {
        self.arrivals.push(worker.clone());
        self.accepted.insert(worker, call.clone());
    }

    /// Returns the round's mean, and checks it against the announced `participants`.
    pub(super) fn mean(&mut self, world: &mut World, participants: &[String]) -> Vectors {
        let folded: Vec<usize> = self.accumulators.iter().map(Accumulator::count).collect();
        world.require("once", invariants::no_double_counting(participants, &folded));
        let mean = if world.has(Mutation::ArrivalOrder) {
            self.mean_by_arrival(world)
        } else {
            mean_of(std::mem::take(&mut self.accumulators))
        };
        let accepted: Vec<String> = self.accepted.keys().cloned().collect();
        let checked = invariants::aggregate(&mean, &self.mean_by_name(world), participants, &accepted);
        world.require("aggregate", checked);
        mean
    }

    /// Recomputes the mean of the accepted updates in name order.
    fn mean_by_name(&self, world: &World) -> Vectors {
        let shapes = shapes(world);
        let mut fresh = accumulators(world.algorithm.as_ref(), world.schedule.dimension);
        for accumulator in &mut fresh {
            for call in self.accepted.values() {
                accumulator.accumulate(call.vector(&shapes, accumulator.fold().from), &call.facts());
            }
        }
        mean_of(fresh)
    }

    /// Planted defect: computes the mean in floating point, in arrival order.
    fn mean_by_arrival(&self, world: &World) -> Vectors {
        let shapes = shapes(world);
        let mean = |fold: Fold| {
            let mut sum = vec![0.0_f32; length_of(&shapes, fold.from)];
            let mut weight = 0.0_f32;
            for call in self.arrivals.iter().filter_map(|worker| self.accepted.get(worker)) {
                let own = fold.weight(&call.facts()) as f32;
                let factor = own * fold.factor(&call.facts()) as f32;
                algorithms::axpy(&mut sum, factor, call.vector(&shapes, fold.from));
                weight += own;
            }
            algorithms::scale(&mut sum, 1.0 / weight);
            (fold.into.to_owned(), Arc::new(sum))
        };
        world.algorithm.folds().into_iter().map(mean).collect()
    }
}

/// Returns the mean of each accumulator, by name.
pub(super) fn mean_of(accumulators: Vec<Accumulator>) -> Vectors {
    let named = |accumulator: Accumulator| {
        let name = accumulator.fold().into.to_owned();
        Some((name, Arc::new(accumulator.mean()?)))
    };
    accumulators.into_iter().filter_map(named).collect()
}
