//! Secure aggregation: masked updates are summed, and only the sum is unmasked and decoded.

use super::{
    AddOutcome,
    private::{NO_STATE, PrivateSum},
};
use crate::{
    aggregation::{
        masked::{MaskedUpdate, MaskedUploads},
        shared_run::SharedRun,
    },
    machine::{UpdateRejection, secret::RoundSecret},
    private::PrivacyState,
    store::RunRecord,
};
use algorithms::{Vectors, ring::RingVector};
use proto::{event::RoundMetrics, v1::RejectReason};
use std::sync::Arc;

/// The sum of a secure round, before and after its masks are removed.
#[derive(Debug, Default)]
pub(crate) struct MaskedSum {
    /// The masked updates. Empty once the sum is unmasked.
    pub(crate) uploads: MaskedUploads,
    unmasked: Option<UnmaskedSum>,
}

/// The decoded sum of a secure round.
#[derive(Debug)]
enum UnmaskedSum {
    /// Rounding would dominate the result. The text names the remedy.
    Coarse(String),
    /// The final means and the mean training loss.
    Means { means: Vectors, train_loss: Option<f64> },
    /// A sum that the privacy mechanism has yet to release.
    Private(Box<PrivateSum>),
}

impl MaskedSum {
    /// Adds a masked update, or rejects it if its masks do not match those of its neighbours.
    pub(super) fn add(&mut self, update: MaskedUpdate, run: &SharedRun) -> AddOutcome {
        // The upload service checked the update's length against this masking group.
        let Some(group) = run.masking_group.for_round(update.round) else { return AddOutcome::Dropped };
        match self.uploads.add(&group, update) {
            Ok(()) => AddOutcome::Added,
            Err(error) => AddOutcome::Rejected(UpdateRejection {
                reason: RejectReason::Masks,
                detail: error.to_string(),
            }),
        }
    }

    /// Decodes the unmasked sum of `updates` updates from a group of `members`.
    /// `state` is the privacy state of a private run.
    ///
    /// # Errors
    /// Fails if valid updates cannot have this sum.
    pub(crate) fn from_unmasked(
        run: &SharedRun,
        state: Option<&PrivacyState>,
        integers: RingVector,
        updates: usize,
        round: u64,
        members: usize,
    ) -> Result<Self, String> {
        let unmasked = if let Some(mechanism) = run.privacy.summing_mechanism() {
            let sum = mechanism.masked_sum(state.ok_or(NO_STATE)?, integers.widened(), updates);
            let sum = sum.map_err(|error| error.to_string())?;
            UnmaskedSum::Private(Box::new(PrivateSum::from_sum(sum)))
        } else {
            decode(run, integers, updates, round, members)?
        };
        Ok(Self { uploads: MaskedUploads::default(), unmasked: Some(unmasked) })
    }

    /// Passes the round's secret on to the privacy mechanism, if the run has one.
    pub(super) fn prepare(&mut self, secret: Option<&RoundSecret>) {
        if let Some(UnmaskedSum::Private(sum)) = &mut self.unmasked {
            sum.prepare(secret);
        }
    }

    /// Returns the means and writes the training loss into `metrics`.
    pub(super) fn finish(
        &mut self,
        record: &mut RunRecord,
        metrics: &mut RoundMetrics,
        run: &SharedRun,
    ) -> Result<Vectors, String> {
        match self.unmasked.take().ok_or("the round's sum is still masked")? {
            UnmaskedSum::Means { means, train_loss } => {
                metrics.train_loss = train_loss;
                Ok(means)
            }
            UnmaskedSum::Coarse(problem) => Err(problem),
            UnmaskedSum::Private(mut sum) => sum.finish(record, metrics, run),
        }
    }
}

/// The largest rounding error that is accepted, as a fraction of the largest element of the first update.
const ROUNDING_MAX: f64 = 0.01;

/// Converts ring integers to means. With random-k compression, scatters the means to the round's shared indices.
fn decode(
    run: &SharedRun,
    integers: RingVector,
    updates: usize,
    round: u64,
    members: usize,
) -> Result<UnmaskedSum, String> {
    let spec = &run.spec;
    let algorithm = run.plan.algorithm().ok_or("only training aggregates updates")?.as_ref();
    let summed = spec.summed_vectors(algorithm, run.length);
    let format = spec::secure::sum_format(spec, members);
    let (mut means, totals) =
        format.decode(&run.folds, &summed, integers, updates).map_err(|error| error.to_string())?;
    algorithms::weighted::add_total(algorithm, &mut means, totals.examples);
    // Later updates may be small because the model has converged.
    if let Some(fold) = run.folds.first().filter(|_| round == 0)
        && let Some(error) = format.coarse_rounding(fold, totals.examples, updates)
        && means[fold.into].iter().all(|mean| f64::from(mean.abs()) * ROUNDING_MAX < error)
    {
        return Ok(UnmaskedSum::Coarse(format!(
            "the masked sum has rounding errors of up to {error:.1e}, which is too coarse for the first update; \
             lower `secure.range` or `secure.weight` to what the sites need"
        )));
    }
    if let Some(packing) = spec.common_packing(algorithm, run.length) {
        for fold in &run.folds {
            if let Some((places, length)) = spec.common_indices(&packing, round, fold.from) {
                let mut whole = vec![0.0; length];
                places.iter().zip(means[fold.into].iter()).for_each(|(at, mean)| whole[*at] = *mean);
                means.insert(fold.into.to_owned(), Arc::new(whole));
            }
        }
    }
    Ok(UnmaskedSum::Means { means, train_loss: totals.train_loss })
}
