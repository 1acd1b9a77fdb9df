//! Asynchronous aggregation: each update is stored as a file, and the commit reads, weighs and sums the buffered files.
//!
//! Nothing is accumulated before the commit, so a restart has nothing to rebuild: the next model version is a function
//! of the run record, which lists the buffered updates. An update must be durable before it is acknowledged, because
//! the worker then discards it. The commit itself makes the update that fills the buffer durable. Updates that arrive
//! during a commit wait until it ends.

use super::{AddOutcome, AggregationContext, mean::RunningMean};
use crate::{
    aggregation::{numerics::accumulate_scaled, upload::ValidatedUpdate},
    machine::{AsyncState, BufferedUpdate},
    store::RunRecord,
};
use algorithms::{MODEL, Vectors, staleness::fedasync_change};
use proto::{digest::Digest, spec::AsyncSpec};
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
}

impl UpdateBuffer {
    pub(super) fn new(spec: AsyncSpec) -> Self {
        Self { spec, updates: Vec::new(), bases: BTreeMap::new(), mean: RunningMean::default() }
    }

    /// Writes an update to the blob store, retrying until the disk accepts it or the coordinator shuts down.
    pub(super) fn store(
        update: ValidatedUpdate,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        let values = update.payload.into_values();
        let values = Arc::new(values.map_err(|error| format!("cannot store an update: {error}"))?);
        let digest = context.write_vector(&values);
        context.run().reuse([values]);
        Ok(digest.map_or(AddOutcome::Dropped, AddOutcome::Stored))
    }

    /// Copies the list of buffered updates and looks up their base models.
    pub(super) fn prepare(&mut self, state: Option<&AsyncState>, model_of: impl Fn(u64) -> Option<Digest>) {
        self.updates = state.map(|state| state.buffer.clone()).unwrap_or_default();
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
        let accumulators = self.mean.accumulators(run);
        for update in &self.updates {
            let values = context.read_vector(update.kept.digest)?;
            let weight = self.spec.weight(update.staleness);
            accumulate_scaled(
                run.spec.combiner,
                weight,
                accumulators,
                &run.upload,
                &values,
                &update.fold_facts(),
            );
            run.reuse([values]);
        }
        self.mean.drain(run)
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
