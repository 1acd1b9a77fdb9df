//! Updates of the open round, taken in as they come: folded into means, kept in a file where the combiner must see
//! all of them at once, or added to the sum of a private run.

use super::{
    RunContext, Shared,
    combine::FOLDER,
    masked::{MaskedUpdate, MaskedUploads},
    payload::Payload,
};
use crate::{
    health::Component,
    machine::Refusal,
    private::{PrivacyState, PrivateAggregator, Sum},
    spool::Spool,
};
use algorithms::{
    Vectors,
    fold::{Accumulator, UploadFacts, accumulators_of},
    ring::Integers,
};
use masks::Circle;
use std::{io, sync::Arc, time::Duration};

/// Pause before an update that could not be kept is tried once more.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// A vetted update that the machine will count.
#[derive(Debug)]
pub(super) struct Update {
    pub(super) worker: String,
    pub(super) payload: Payload,
    pub(super) facts: UploadFacts,
    /// Number of times that the worker was drawn: the update counts as often.
    pub(super) draws: usize,
    /// Mean training loss, which only a private run's paid metrics need.
    pub(super) loss: Option<f64>,
}

/// The updates of a round, in the one form that their run needs.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// Running means of the folds.
    pub(super) accumulators: Vec<Accumulator>,
    /// File with all updates.
    pub(super) spool: Option<Spool>,
    /// Sum to which the commit adds noise.
    pub(super) sum: Option<Sum>,
    /// Masked updates, of which only the sum is ever seen.
    pub(super) masked: MaskedUploads,
    /// Means of the masked updates, once their sum is unmasked.
    pub(super) means: Option<Vectors>,
    /// Mean loss of the masked updates, once their sum is unmasked.
    pub(super) train_loss: Option<f64>,
}

impl Uploads {
    /// What the commit makes means of, from the integers that so many masked updates of a circle have together. `state` is
    /// that of a private run.
    ///
    /// # Errors
    /// If no updates can have that sum.
    pub(super) fn unmasked(
        shared: &Shared,
        state: Option<&PrivacyState>,
        integers: Integers,
        updates: usize,
        circle: &Circle,
    ) -> Result<Self, String> {
        if let Some(aggregator) = shared.privacy.summing() {
            let state = state.ok_or(super::private::NO_STATE)?;
            let sum = aggregator.masked_sum(state, integers.widened(), updates);
            return Ok(Self { sum: Some(sum.map_err(|error| error.to_string())?), ..Self::default() });
        }
        let spec = &shared.spec;
        let algorithm = shared.algorithm.as_ref();
        let summed = spec.summed(algorithm, shared.length);
        let decoded = spec.ring(circle.members().len()).decode(&shared.folds, &summed, integers, updates);
        let (mut means, totals) = decoded.map_err(|error| error.to_string())?;
        if let Some(packing) = spec.common_packing(algorithm, shared.length) {
            for fold in &shared.folds {
                if let Some((places, length)) = spec.common_places(&packing, circle.terms().round, fold.from)
                {
                    let mut whole = vec![0.0; length];
                    places.iter().zip(means[fold.into].iter()).for_each(|(at, mean)| whole[*at] = *mean);
                    means.insert(fold.into.to_owned(), Arc::new(whole));
                }
            }
        }
        Ok(Self { means: Some(means), train_loss: totals.train_loss, ..Self::default() })
    }

    /// Takes an update in. `state` is that of a private run. An update may still be refused, and then is not counted.
    ///
    /// # Errors
    /// If the round cannot go on.
    pub(super) async fn add(
        &mut self,
        update: Update,
        shared: &Arc<Shared>,
        parts: &RunContext,
        state: Option<&PrivacyState>,
    ) -> Result<Option<Refusal>, String> {
        if let Some(aggregator) = shared.privacy.summing() {
            let state = state.ok_or(super::private::NO_STATE)?;
            return self.sum_up(update, shared, aggregator, state).await;
        }
        if shared.spec.spooled().is_some() {
            self.keep(update, shared, parts).await?;
        } else {
            self.fold(update, shared).await?;
        }
        Ok(None)
    }

    /// Adds the sum of a relay to the means. `facts` has the scalars of each update in it.
    ///
    /// # Errors
    /// If the round cannot go on.
    pub(super) async fn merge(
        &mut self,
        elements: Vec<i64>,
        facts: Vec<UploadFacts>,
        shared: &Arc<Shared>,
    ) -> Result<(), String> {
        let mut accumulators = std::mem::take(&mut self.accumulators);
        let shared = Arc::clone(shared);
        let merged = tokio::task::spawn_blocking(move || {
            if accumulators.is_empty() {
                accumulators = accumulators_of(shared.folds.clone(), &shared.upload);
            }
            let mut rest = elements.as_slice();
            for accumulator in &mut accumulators {
                let (own, after) = rest.split_at(accumulator.length());
                accumulator.merge(own, &facts);
                rest = after;
            }
            accumulators
        });
        self.accumulators = merged.await.map_err(|error| format!("adding a sum failed: {error}"))?;
        Ok(())
    }

    /// Adds a masked update to the sum of its circle, or gives the reason why it does not fit.
    ///
    /// # Errors
    /// If the round cannot go on.
    pub(super) async fn add_masked(
        &mut self,
        update: MaskedUpdate,
        circle: Arc<Circle>,
    ) -> Result<Option<String>, String> {
        let mut masked = std::mem::take(&mut self.masked);
        let added = tokio::task::spawn_blocking(move || {
            let added = masked.add(&circle, update);
            (masked, added)
        });
        let (masked, added) = added.await.map_err(|error| format!("adding an update failed: {error}"))?;
        self.masked = masked;
        Ok(added.err().map(|unfit| unfit.to_string()))
    }

    /// Writes an update to the round's file. A disk that fails is tried again until it is mended.
    async fn keep(&mut self, update: Update, shared: &Arc<Shared>, parts: &RunContext) -> Result<(), String> {
        let mut spool = self.spool.take();
        let shared = Arc::clone(shared);
        let health = parts.health.clone();
        let stop = parts.stop.clone();
        let folder = parts.config.data_dir.join(FOLDER);
        let kept = tokio::task::spawn_blocking(move || {
            let Update { worker, payload, facts, draws, .. } = update;
            let values = payload.into_values()?;
            let attempt = |spool: &mut Option<Spool>| {
                let to = match spool {
                    Some(to) => to,
                    None => spool.insert(Spool::create(&folder, shared.upload.clone())?),
                };
                to.add(&worker, facts, draws, &[&values])
            };
            while let Err(error) = attempt(&mut spool) {
                tracing::error!(%error, "an update cannot be kept; trying again in {RETRY:?}");
                health.failed(Component::Store, &error.to_string());
                std::thread::sleep(RETRY);
                if stop.is_cancelled() {
                    // Without the file the round is not committed; it is collected again.
                    return Ok(None);
                }
            }
            health.works(Component::Store);
            shared.buffers.give(values);
            Ok::<_, io::Error>(spool)
        });
        let kept = kept.await.map_err(io::Error::other).flatten();
        self.spool = kept.map_err(|error| format!("keeping an update failed: {error}"))?;
        Ok(())
    }

    /// Adds an update to the means, as often as its worker was drawn.
    async fn fold(&mut self, update: Update, shared: &Arc<Shared>) -> Result<(), String> {
        let mut accumulators = std::mem::take(&mut self.accumulators);
        let shared = Arc::clone(shared);
        let folded = tokio::task::spawn_blocking(move || {
            if accumulators.is_empty() {
                accumulators = accumulators_of(shared.folds.clone(), &shared.upload);
            }
            let Update { payload, facts, draws, .. } = update;
            for _ in 0..draws {
                payload.fold(shared.spec.combiner, &mut accumulators, &shared.upload, &facts)?;
            }
            payload.give_to(&shared.buffers);
            Ok::<_, io::Error>(accumulators)
        });
        let folded = folded.await.map_err(io::Error::other).flatten();
        self.accumulators = folded.map_err(|error| format!("folding failed: {error}"))?;
        Ok(())
    }

    /// Adds an update to the sum of the round, if it keeps to the bound.
    async fn sum_up(
        &mut self,
        update: Update,
        shared: &Arc<Shared>,
        aggregator: &Arc<PrivateAggregator>,
        state: &PrivacyState,
    ) -> Result<Option<Refusal>, String> {
        let sum = self.sum.take().map_or_else(|| aggregator.sum(state), Ok);
        let mut sum = sum.map_err(|error| error.to_string())?;
        let shared = Arc::clone(shared);
        let aggregator = Arc::clone(aggregator);
        let added = tokio::task::spawn_blocking(move || {
            let values = update.payload.into_values()?;
            let added = sum.add(&values);
            if added.is_ok() {
                aggregator.count(&mut sum, update.loss);
            }
            shared.buffers.give(values);
            Ok::<_, io::Error>((sum, added))
        });
        let added = added.await.map_err(io::Error::other).flatten();
        let (sum, added) = added.map_err(|error| format!("folding failed: {error}"))?;
        self.sum = Some(sum);
        Ok(added.err())
    }
}
