//! Mean aggregation: each update is added to fixed-point sums on arrival, so the order of arrival does not matter.

use super::{AddOutcome, Aggregate};
use crate::aggregation::{
    numerics::{BLOCK, PARALLEL_THRESHOLD},
    relay_sum::RelaySum,
    shared_run::SharedRun,
    upload::ValidatedUpdate,
};
use algorithms::{
    Vectors,
    fold::{Accumulator, accumulators_of, drain_into},
};
use rayon::prelude::*;
use std::sync::Arc;

/// One accumulator for each mean that the algorithm needs, allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct RunningMean(Vec<Accumulator>);

impl RunningMean {
    /// Returns the accumulators, allocating them if necessary.
    pub(super) fn accumulators(&mut self, run: &SharedRun) -> &mut [Accumulator] {
        if self.0.is_empty() {
            self.0 = accumulators_of(run.folds.clone(), &run.upload);
        }
        &mut self.0
    }

    /// Adds an update once for each time that its worker was sampled.
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        draws: usize,
        run: &SharedRun,
    ) -> Result<AddOutcome, String> {
        let ValidatedUpdate { payload, metadata, .. } = update;
        let accumulators = self.accumulators(run);
        for _ in 0..draws {
            let added = payload.accumulate(run.spec.combiner, accumulators, &run.upload, &metadata);
            added.map_err(|error| format!("cannot aggregate an update: {error}"))?;
        }
        payload.recycle(&run.buffers);
        Ok(AddOutcome::Added)
    }

    /// Adds a relay's partial sum.
    pub(super) fn merge(&mut self, sum: &RelaySum, run: &SharedRun) -> Result<AddOutcome, String> {
        let (last, others) = sum.metadata.split_last().ok_or("a relay's sum has no updates")?;
        let mut start = 0;
        for accumulator in self.accumulators(run) {
            // Each update adds its weight, and their values are added together.
            for metadata in others {
                accumulator.begin_parallel_add(metadata);
            }
            let added = sum.elements.add_to(accumulator.begin_parallel_add(last).0, start);
            added.map_err(|error| format!("cannot aggregate a relay's sum: {error}"))?;
            start += accumulator.length();
        }
        Ok(AddOutcome::Added)
    }

    /// Returns the sum if the commit can stream the server step, and otherwise the means.
    pub(super) fn finish(&mut self, run: &SharedRun, can_stream: bool) -> Option<Aggregate<'_>> {
        let is_elementwise = run.plan.algorithm().is_some_and(|algorithm| algorithm.is_elementwise());
        if is_elementwise && self.0.len() == 1 && can_stream {
            self.0.first_mut().filter(|sum| sum.count() > 0).map(Aggregate::Sum)
        } else {
            self.drain(run).map(Aggregate::Means)
        }
    }

    /// Computes the means and zeroes the accumulators. Returns `None` if an accumulator holds no update.
    pub(super) fn drain(&mut self, run: &SharedRun) -> Option<Vectors> {
        let mut means = Vectors::new();
        for accumulator in &mut self.0 {
            let name = accumulator.fold().into.to_owned();
            let (sum, unit) = accumulator.drain()?;
            let mut mean = run.buffers.take(sum.len());
            mean.par_chunks_mut(BLOCK)
                .zip(sum.par_chunks_mut(BLOCK))
                .with_min_len(PARALLEL_THRESHOLD / BLOCK)
                .for_each(|(mean, sum)| drain_into(mean, sum, unit));
            means.insert(name, Arc::new(mean));
        }
        if run.buffers.is_scarce() {
            // Free the sums to make room for loading the model. The next round allocates them again.
            self.0 = Vec::new();
        }
        Some(means)
    }
}
