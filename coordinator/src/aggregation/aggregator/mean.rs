//! Mean aggregation: each update is added to fixed-point sums on arrival, so the order of arrival does not matter.
//!
//! An update with very large values or very many examples waits in a spool file instead. The commit adds those in
//! floating point, in the order of their workers' names.

use super::{AddOutcome, Aggregate, AggregationContext, robust::SpooledUpdates};
use crate::aggregation::{
    numerics::{BLOCK, PARALLEL_THRESHOLD, vector_range},
    relay_sum::RelaySum,
    shared_run::SharedRun,
    upload::ValidatedUpdate,
};
use algorithms::{
    Vectors,
    fold::{Accumulator, UploadMetadata, accumulators_of, drain_into},
    model_buffers::BUFFERS,
    update_range::mean_unit,
};
use rayon::prelude::*;
use std::sync::Arc;

/// The sums of the open round.
#[derive(Debug, Default)]
pub(crate) struct RunningMean {
    /// One accumulator for each mean that the algorithm needs, allocated on first use.
    sums: Vec<Accumulator>,
    /// The updates that exceed the fixed-point format, and the magnitudes of all updates.
    pub(super) spooled: SpooledUpdates,
}

impl RunningMean {
    /// Returns the accumulators, allocating them if necessary.
    pub(super) fn accumulators(&mut self, run: &SharedRun) -> &mut [Accumulator] {
        if self.sums.is_empty() {
            self.sums = accumulators_of(run.folds.clone(), &run.upload);
        }
        &mut self.sums
    }

    /// Adds an update once for each time that its worker was sampled.
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        draws: usize,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        let (run, fits) = (context.run(), update.fits_fixed_point());
        let failed = |error| format!("cannot aggregate an update: {error}");
        let ValidatedUpdate { worker, payload, metadata, magnitude, .. } = update;
        self.spooled.magnitudes.record(&worker, magnitude);
        if !fits {
            let values = payload.into_values().map_err(failed)?;
            return Ok(self.spool(&worker, values, metadata, 1.0, draws, context));
        }
        let accumulators = self.accumulators(run);
        for _ in 0..draws {
            payload.accumulate(run.spec.combiner, accumulators, &run.upload, &metadata).map_err(failed)?;
        }
        payload.recycle(&run.buffers);
        Ok(AddOutcome::Added)
    }

    /// Keeps an update that exceeds the fixed-point format. It is scaled by `share` and counts `draws` times.
    pub(super) fn spool(
        &mut self,
        name: &str,
        mut values: Vec<f32>,
        metadata: UploadMetadata,
        share: f64,
        draws: usize,
        context: &impl AggregationContext,
    ) -> AddOutcome {
        let run = context.run();
        for (vector, _) in &run.upload {
            let vector = &mut values[vector_range(&run.upload, vector)];
            let factor = share * run.spec.combiner.map_or(1.0, |combiner| combiner.factor_of(vector));
            for value in vector {
                *value = (f64::from(*value) * factor) as f32;
            }
        }
        self.spooled.write(name, values, metadata, draws, context)
    }

    /// Adds a relay's partial sum.
    pub(super) fn merge(&mut self, sum: &RelaySum, run: &SharedRun) -> Result<AddOutcome, String> {
        let (last, others) = sum.metadata.split_last().ok_or("a relay's sum has no updates")?;
        let (mut start, mut magnitude) = (0, 0.0);
        for accumulator in self.accumulators(run) {
            // Each update adds its weight, and their values are added together.
            for metadata in others {
                accumulator.begin_parallel_add(metadata);
            }
            let added = sum.elements.add_to(accumulator.begin_parallel_add(last).0, start);
            let largest = added.map_err(|error| format!("cannot aggregate a relay's sum: {error}"))?;
            if accumulator.fold().from != BUFFERS {
                magnitude =
                    f64::max(magnitude, largest as f64 * mean_unit(accumulator.fold(), &sum.metadata));
            }
            start += accumulator.length();
        }
        for update in &sum.updates {
            self.spooled.magnitudes.record(&update.worker, magnitude);
        }
        Ok(AddOutcome::Added)
    }

    /// Returns the sum if the commit can stream the server step, and otherwise the means.
    pub(super) fn finish(
        &mut self,
        context: &impl AggregationContext,
        can_stream: bool,
    ) -> Option<Aggregate<'_>> {
        let is_elementwise =
            context.run().plan.algorithm().is_some_and(|algorithm| algorithm.is_elementwise());
        if is_elementwise && self.sums.len() == 1 && can_stream && self.spooled.spool.is_none() {
            self.spooled = SpooledUpdates::default();
            self.sums.first_mut().filter(|sum| sum.count() > 0).map(Aggregate::Sum)
        } else {
            self.drain(context).map(Aggregate::Means)
        }
    }

    /// Computes the means and zeroes the accumulators. Returns `None` without updates, or if the coordinator shuts down.
    pub(super) fn drain(&mut self, context: &impl AggregationContext) -> Option<Vectors> {
        let run = context.run();
        let spool = std::mem::take(&mut self.spooled).spool;
        if spool.is_some() {
            self.accumulators(run);
        }
        let mut means = Vectors::new();
        for accumulator in &mut self.sums {
            let (fold, weight) = (*accumulator.fold(), accumulator.total_weight());
            let mut mean = run.buffers.take(accumulator.length());
            match accumulator.drain() {
                Some((sum, unit)) => mean
                    .par_chunks_mut(BLOCK)
                    .zip(sum.par_chunks_mut(BLOCK))
                    .with_min_len(PARALLEL_THRESHOLD / BLOCK)
                    .for_each(|(mean, sum)| drain_into(mean, sum, unit)),
                None if spool.is_some() => mean.fill(0.0),
                None => return None,
            }
            if let Some(spool) = &spool {
                // A failed read leaves part of its copy changed.
                mean = context.access_spool(|| {
                    let mut all = mean.clone();
                    spool.add_to_mean(&fold, &mut all, weight).map(|()| all)
                })?;
            }
            means.insert(fold.into.to_owned(), Arc::new(mean));
        }
        if run.buffers.is_scarce() {
            // Free the sums to make room for loading the model. The next round allocates them again.
            self.sums = Vec::new();
        }
        Some(means)
    }
}
