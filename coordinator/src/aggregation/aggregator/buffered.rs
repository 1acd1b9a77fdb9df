//! Asynchronous aggregation: each update is stored as a file, and the commit reads, weighs and sums the buffered files.
//!
//! Nothing is accumulated before the commit, so a restart has nothing to rebuild: the next model version is a function
//! of the run record, which lists the buffered updates. An update must be durable before it is acknowledged, because
//! the worker then discards it. The commit itself makes the update that fills the buffer durable. Updates that arrive
//! during a commit wait until it ends.

use super::{AddOutcome, AggregationContext, mean::RunningMean, outliers::UpdateMagnitudes};
use crate::{
    aggregation::{
        numerics::{accumulate_scaled, vector_range},
        upload::ValidatedUpdate,
    },
    machine::{AsyncState, BufferedUpdate},
    store::RunRecord,
};
use algorithms::{
    MODEL, Vectors, squares_and_largest,
    staleness::fedasync_change,
    update_range::{fits_fixed_point, largest_factor},
};
use proto::digest::Digest;
use spec::AsyncSpec;
use std::{collections::BTreeMap, sync::Arc};

/// The stored updates from which a commit computes the next model version.
#[derive(Debug)]
pub(crate) struct UpdateBuffer {
    spec: AsyncSpec,
    /// A copy of the state machine's buffer, taken when the commit starts.
    updates: Vec<BufferedUpdate>,
    /// Digests of the models that the updates were trained on, by version.
    bases: BTreeMap<u64, Digest>,
    mean: RunningMean,
    /// The largest update of each worker so far.
    magnitudes: UpdateMagnitudes,
}

impl UpdateBuffer {
    pub(super) fn new(spec: AsyncSpec) -> Self {
        Self {
            spec,
            updates: Vec::new(),
            bases: BTreeMap::new(),
            mean: RunningMean::default(),
            magnitudes: UpdateMagnitudes::default(),
        }
    }

    /// Writes an update to the blob store, retrying until the disk accepts it or the coordinator shuts down.
    pub(super) fn store(
        &mut self,
        update: ValidatedUpdate,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        if context.run().spec.vetting.max_norm.is_none() {
            self.magnitudes.record(&update.worker, update.magnitude);
            let outliers = self.magnitudes.take_outliers(|| 0.0);
            if let Some((_, rejection)) = outliers.into_iter().find(|(worker, _)| *worker == update.worker) {
                return Ok(AddOutcome::Rejected(rejection));
            }
        }
        let values = update.payload.into_values();
        let values = Arc::new(values.map_err(|error| format!("cannot store an update: {error}"))?);
        let digest = context.write_vector(&values);
        context.run().reuse([values]);
        Ok(digest.map_or(AddOutcome::Dropped, AddOutcome::Stored))
    }

    /// Copies the list of buffered updates and looks up their base models.
    pub(super) fn prepare(&mut self, state: Option<&AsyncState>, model_of: impl Fn(u64) -> Option<Digest>) {
        self.updates = state.map_or_default(|state| state.buffer.clone());
        let base = |update: &BufferedUpdate| Some((update.version, model_of(update.version)?));
        self.bases = self.updates.iter().filter_map(base).collect();
    }

    /// Computes the buffer's aggregate. Returns `None` if the coordinator shuts down first.
    pub(super) fn finish(
        &mut self,
        record: &RunRecord,
        context: &impl AggregationContext,
    ) -> Option<Result<Vectors, String>> {
        match self.spec {
            AsyncSpec::FedBuff { .. } => self.weighted_mean(context).map(Ok),
            AsyncSpec::FedAsync { .. } => self.mixed_change(record, context),
        }
    }

    /// Returns FedBuff's mean of the staleness-weighted updates.
    fn weighted_mean(&mut self, context: &impl AggregationContext) -> Option<Vectors> {
        let run = context.run();
        for (index, update) in self.updates.iter().enumerate() {
            let values = context.read_vector(update.kept.digest)?;
            let (weight, metadata) = (self.spec.weight(update.staleness), update.fold_facts());
            let magnitude = |&(name, _): &(&str, usize)| {
                let (_, largest) = squares_and_largest(&values[vector_range(&run.upload, name)]);
                f64::from(largest) * largest_factor(&run.folds, name, &metadata)
            };
            if fits_fixed_point(&metadata, run.upload.iter().map(magnitude).fold(0.0, f64::max)) {
                let sums = self.mean.accumulators(run);
                accumulate_scaled(run.spec.combiner, weight, sums, &run.upload, &values, &metadata);
                run.reuse([values]);
            } else {
                let values = Arc::unwrap_or_clone(values);
                let outcome = self.mean.spool(&index.to_string(), values, metadata, weight, 1, context);
                (outcome == AddOutcome::Added).then_some(())?;
            }
        }
        self.mean.drain(context)
    }

    /// Returns the change that mixes FedAsync's single update into the current model.
    fn mixed_change(
        &self,
        record: &RunRecord,
        context: &impl AggregationContext,
    ) -> Option<Result<Vectors, String>> {
        let Some(update) = self.updates.first() else { return Some(Ok(Vectors::new())) };
        let missing = || format!("the model of version {} is missing", update.version);
        let Some(base) = self.bases.get(&update.version) else { return Some(Err(missing())) };
        let base = context.read_vector(*base)?;
        let model = context.read_vector(record.vectors[MODEL])?;
        let mut change = Arc::unwrap_or_clone(context.read_vector(update.kept.digest)?);
        fedasync_change(&mut change, &base, &model, self.spec.weight(update.staleness) as f32);
        context.run().reuse([base, model]);
        let named = context.run().folds.first().map(|fold| (fold.into.to_owned(), Arc::new(change)));
        Some(Ok(named.into_iter().collect()))
    }
}
