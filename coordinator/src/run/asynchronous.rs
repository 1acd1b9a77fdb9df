//! Runs without rounds: an update is a file before the machine hears of it, and a version is a function of the
//! record, which names them all.
//!
//! Nothing is folded before the commit, so that a restart has nothing to rebuild: the updates that the record
//! names are read, weighed and folded then, one at a time. An update is durable before its worker hears so,
//! because the worker goes on at once and keeps it no longer; the update that fills a buffer is made durable
//! by the commit itself. Whole updates that come during a commit wait for it.

use super::{RunContext, Shared, aggregate::fold_by, commit::Job, payload::Payload, uploads::RETRY};
use crate::{
    health::Component,
    machine::{AsyncState, Buffered},
    store::{Blobs, RunRecord, StoreError},
};
use algorithms::{
    MODEL, Vectors,
    fold::{UploadFacts, accumulators_of},
    staleness::mix,
};
use proto::{
    digest::Digest,
    event::Asynchrony,
    spec::{AsyncSpec, RunSpec},
};
use std::{collections::BTreeMap, sync::Arc};

/// Updates that a commit makes a version of.
#[derive(Debug)]
pub(crate) struct Batch {
    rules: AsyncSpec,
    updates: Vec<Buffered>,
    /// Models that the updates were trained on, by version.
    bases: BTreeMap<u64, Digest>,
}

impl Batch {
    /// The updates in the buffer of a run; `None` if it has rounds.
    pub(super) fn of(spec: &RunSpec, async_state: Option<&AsyncState>, record: &RunRecord) -> Option<Self> {
        let rules = spec.asynchronous?;
        let updates = async_state?.buffer.clone();
        let base = |one: &Buffered| Some((one.version, record.model_of(one.version)?));
        Some(Self { rules, bases: updates.iter().filter_map(base).collect(), updates })
    }
}

impl Buffered {
    /// The scalars that a fold needs.
    pub fn fold_facts(&self) -> UploadFacts {
        UploadFacts { examples: self.facts.examples, steps: self.kept.steps, lr: self.kept.lr }
    }
}

/// Figures about a version's updates for its line of the metrics. `training` workers were at work when it was
/// committed, after it had been open for `seconds`.
pub fn asynchrony(updates: &[Buffered], training: usize, seconds: f64) -> Asynchrony {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for update in updates {
        *counts.entry(update.staleness).or_default() += 1;
    }
    let sum: u64 = updates.iter().map(|update| update.staleness).sum();
    Asynchrony {
        mean_staleness: sum as f64 / updates.len().max(1) as f64,
        max_staleness: counts.keys().copied().max().unwrap_or(0),
        staleness: counts.into_iter().collect(),
        training,
        updates_per_s: if seconds > 0.0 { updates.len() as f64 / seconds } else { 0.0 },
    }
}

/// Makes an update durable; `None` when the coordinator stops before.
pub(super) async fn put_update(
    shared: &Shared,
    parts: &RunContext,
    payload: Payload,
) -> Result<Option<Digest>, String> {
    let values = payload.into_values().map_err(|error| format!("keeping an update failed: {error}"))?;
    let put = put_durably(&shared.id, parts, Arc::new(values), Blobs::put).await?;
    Ok(put.map(|(values, digest)| {
        shared.reuse([values]);
        digest
    }))
}

/// Writes what a run has received to a file for vectors, and gives it back with the file's name. A disk that fails is
/// tried again until it is mended; `None` when the coordinator stops before.
pub(super) async fn put_durably<V: Send + 'static>(
    run: &str,
    parts: &RunContext,
    received: V,
    put: impl Fn(&Blobs, &V) -> Result<Digest, StoreError> + Send + 'static,
) -> Result<Option<(V, Digest)>, String> {
    let store = Arc::clone(&parts.store);
    let health = parts.health.clone();
    let stop = parts.stop.clone();
    let kept = tokio::task::spawn_blocking(move || {
        loop {
            match put(store.blobs(), &received) {
                Ok(digest) => {
                    health.works(Component::Store);
                    return Some((received, digest));
                }
                Err(error) => {
                    tracing::error!(%error, "an update cannot be kept; trying again in {RETRY:?}");
                    health.failed(Component::Store, &error.to_string());
                }
            }
            std::thread::sleep(RETRY);
            if stop.is_cancelled() {
                return None;
            }
        }
    });
    let kept = kept.await.map_err(|error| format!("keeping an update failed: {error}"))?;
    if let Some((_, digest)) = &kept {
        parts.fleet.keep_also(run, *digest);
    }
    Ok(kept)
}

impl Job {
    /// The mean of a buffer; `None` when the coordinator stops.
    pub(super) fn of_buffer(&mut self, batch: &Batch) -> Option<Result<Vectors, String>> {
        match batch.rules {
            AsyncSpec::FedBuff { .. } => self.folded(batch).map(Ok),
            AsyncSpec::FedAsync { .. } => self.mixed(batch),
        }
    }

    fn folded(&mut self, batch: &Batch) -> Option<Vectors> {
        let shared = Arc::clone(&self.shared);
        let mut accumulators = std::mem::take(&mut self.accumulators);
        if accumulators.is_empty() {
            accumulators = accumulators_of(shared.folds.clone(), &shared.upload);
        }
        for update in &batch.updates {
            let values = self.update(update.kept.digest)?;
            let combiner = shared.spec.combiner;
            let weight = batch.rules.weight(update.staleness);
            fold_by(combiner, weight, &mut accumulators, &shared.upload, &values, &update.fold_facts());
            shared.reuse([values]);
        }
        self.accumulators = accumulators;
        self.means()
    }

    fn mixed(&mut self, batch: &Batch) -> Option<Result<Vectors, String>> {
        let Some(update) = batch.updates.first() else { return Some(Ok(Vectors::new())) };
        let missing = || format!("the model of version {} is missing", update.version);
        let Some(base) = batch.bases.get(&update.version) else { return Some(Err(missing())) };
        let base = self.update(*base)?;
        let w = self.update(self.record.vectors[MODEL])?;
        let mut change = Arc::unwrap_or_clone(self.update(update.kept.digest)?);
        mix(&mut change, &base, &w, batch.rules.weight(update.staleness) as f32);
        self.shared.reuse([base, w]);
        let into =
            |spec: &RunSpec| spec.folds(self.algorithm.as_ref()).first().map(|fold| fold.into.to_owned());
        let named = into(&self.shared.spec).map(|name| (name, Arc::new(change)));
        Some(Ok(named.into_iter().collect()))
    }

    fn update(&self, digest: Digest) -> Option<algorithms::Vector> {
        let length = self.record.length as usize;
        self.retry(|job| job.store.blobs().get(digest, || job.shared.buffers.take(length)))
    }
}
