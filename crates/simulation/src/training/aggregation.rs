//! Aggregates the updates of a round or model version. Updates are accumulated on arrival, spooled to disk
//! for a robust combiner that needs them all, or buffered in asynchronous training.

use super::{SimulationError, asynchronous::UpdateBuffer};
use algorithms::{
    Algorithm, Vector, Vectors,
    fold::{Accumulator, UploadMetadata, accumulators_of, drain_into, fold_into},
    staleness::fedasync_change,
};
use coordinator::{UpdateSpool, accumulate_vector, centre_name, machine::BufferedUpdate};
use proto::spec::{AsyncSpec, RunSpec};
use std::{path::PathBuf, sync::Arc};

/// Updates that have arrived since the last commit.
#[derive(Debug)]
pub(super) struct Aggregation<'a> {
    spec: &'a RunSpec,
    algorithm: &'a dyn Algorithm,
    /// Number of model parameters.
    length: usize,
    /// Folder of the spool.
    folder: PathBuf,
    accumulators: Vec<Accumulator>,
    /// The updates of the open round, where the combiner needs them all.
    spool: Option<UpdateSpool>,
    /// Updates buffered for the next model version in asynchronous training.
    pub(super) buffer: UpdateBuffer,
    /// Mean of the buffer, while its version is committed.
    ready: Option<Vectors>,
}

impl<'a> Aggregation<'a> {
    pub(super) fn new(
        spec: &'a RunSpec,
        algorithm: &'a dyn Algorithm,
        length: usize,
        folder: PathBuf,
    ) -> Self {
        Self {
            spec,
            algorithm,
            length,
            folder,
            accumulators: Vec::new(),
            spool: None,
            buffer: UpdateBuffer::default(),
            ready: None,
        }
    }

    /// Discards the updates of an abandoned round.
    pub(super) fn drop_uploads(&mut self) {
        self.accumulators.clear();
        self.spool = None;
    }

    /// Adds an update to the means of the round.
    pub(super) fn fold(
        &mut self,
        worker: &str,
        upload: &Vectors,
        metadata: &UploadMetadata,
        draws: usize,
    ) -> Result<(), SimulationError> {
        let shapes = self.algorithm.upload(self.length);
        if self.spec.spooled_combiner().is_some() {
            let kept = self.keep(worker, shapes, upload, metadata, draws);
            return kept.map_err(|error| SimulationError::file(&self.folder, error));
        }
        if self.accumulators.is_empty() {
            self.accumulators = accumulators_of(self.spec.folds(self.algorithm), &shapes);
        }
        for accumulator in &mut self.accumulators {
            let x = &upload[accumulator.fold().from];
            let factor = self.spec.combiner.map_or(1.0, |combiner| combiner.factor_of(x));
            for _ in 0..draws {
                let (sum, scale) = accumulator.begin_parallel_add(metadata);
                accumulate_vector(sum, x, scale * factor);
            }
        }
        Ok(())
    }

    fn keep(
        &mut self,
        worker: &str,
        shapes: Vec<(&'static str, usize)>,
        upload: &Vectors,
        metadata: &UploadMetadata,
        draws: usize,
    ) -> std::io::Result<()> {
        let spool = match &mut self.spool {
            Some(spool) => spool,
            None => self.spool.insert(UpdateSpool::create(&self.folder, shapes)?),
        };
        let parts: Vec<&[f32]> = upload.values().map(|vector| vector.as_slice()).collect();
        spool.add(worker, *metadata, draws, &parts)
    }

    /// Returns the means of the round or version, and resets the accumulators. `server` holds the server's
    /// vectors, including the combiner's centres.
    pub(super) fn means(&mut self, server: &Vectors) -> Result<Vectors, SimulationError> {
        if let (Some(combiner), Some(spool)) = (self.spec.spooled_combiner(), self.spool.take()) {
            let centre = |fold: &str| server.get(&centre_name(fold)).cloned();
            let combined = spool.combine(&combiner, &self.spec.folds(self.algorithm), centre);
            return combined.map_err(|error| SimulationError::Failed(error.to_string()));
        }
        if let Some(ready) = self.ready.take() {
            return Ok(ready);
        }
        Ok(self.drained())
    }

    /// Returns the means of the accumulated updates, and resets the accumulators.
    fn drained(&mut self) -> Vectors {
        let mut means = Vectors::new();
        for accumulator in &mut self.accumulators {
            let name = accumulator.fold().into.to_owned();
            let Some((sum, unit)) = accumulator.drain() else { continue };
            let mut mean = vec![0.0; sum.len()];
            drain_into(&mut mean, sum, unit);
            means.insert(name, Arc::new(mean));
        }
        means
    }

    /// Aggregates the buffer, so that the next call to [`Self::means`] returns its mean.
    pub(super) fn close_buffer(&mut self, rules: &AsyncSpec, buffered: &[BufferedUpdate], model: &Vector) {
        self.ready = Some(self.of_buffer(rules, buffered, model));
    }

    /// Empties the buffer and returns its mean. `buffered` is the state machine's metadata for the same
    /// updates.
    fn of_buffer(&mut self, rules: &AsyncSpec, buffered: &[BufferedUpdate], model: &Vector) -> Vectors {
        let updates = self.buffer.take();
        assert_eq!(updates.len(), buffered.len(), "the machine counts what was stored");
        let weight = |one: &BufferedUpdate| rules.weight(one.staleness);
        match rules {
            AsyncSpec::FedBuff { .. } => {
                let shapes = self.algorithm.upload(self.length);
                if self.accumulators.is_empty() {
                    self.accumulators = accumulators_of(self.spec.folds(self.algorithm), &shapes);
                }
                for accumulator in &mut self.accumulators {
                    for ((upload, _), one) in updates.iter().zip(buffered) {
                        let x = &upload[accumulator.fold().from];
                        let factor = self.spec.combiner.map_or(1.0, |combiner| combiner.factor_of(x));
                        let (sum, scale) = accumulator.begin_parallel_add(&one.fold_facts());
                        fold_into(sum, x, scale * (factor * weight(one)));
                    }
                }
                self.drained()
            }
            AsyncSpec::FedAsync { .. } => {
                let mut means = Vectors::new();
                for (fold, ((upload, base), one)) in
                    self.spec.folds(self.algorithm).iter().zip(updates.into_iter().zip(buffered))
                {
                    let mut change = upload[fold.from].to_vec();
                    fedasync_change(&mut change, &base, model, weight(one) as f32);
                    means.insert(fold.into.to_owned(), Arc::new(change));
                }
                means
            }
        }
    }
}
