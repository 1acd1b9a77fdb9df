//! Robust aggregation: updates are written to a spool file, and the combiner reads all of them during the commit.

use super::{AddOutcome, AggregationContext, outliers::UpdateMagnitudes};
use crate::{
    aggregation::{
        combine::centre_name,
        spool::{SpoolError, UpdateSpool},
        upload::ValidatedUpdate,
    },
    machine::UpdateRejection,
    store::RunRecord,
};
use algorithms::{Vectors, combine::Combiner, fold::UploadMetadata};

/// The file that holds updates of the open round.
#[derive(Debug, Default)]
pub(crate) struct SpooledUpdates {
    /// `None` until the first update is written.
    pub(super) spool: Option<UpdateSpool>,
    pub(super) magnitudes: UpdateMagnitudes,
}

impl SpooledUpdates {
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        draws: usize,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        let ValidatedUpdate { worker, payload, metadata, magnitude, .. } = update;
        let values = payload.into_values().map_err(|error| format!("cannot store an update: {error}"))?;
        self.magnitudes.record(&worker, magnitude);
        Ok(self.write(&worker, values, metadata, draws, context))
    }

    /// Appends an update to the spool file, retrying until the disk accepts it.
    pub(super) fn write(
        &mut self,
        worker: &str,
        values: Vec<f32>,
        metadata: UploadMetadata,
        draws: usize,
        context: &impl AggregationContext,
    ) -> AddOutcome {
        let written = context.access_spool(|| {
            let spool = match &mut self.spool {
                Some(spool) => spool,
                empty => {
                    empty.insert(UpdateSpool::create(context.spool_folder(), context.run().upload.clone())?)
                }
            };
            spool.add(worker, metadata, draws, &[&values])
        });
        context.run().buffers.give(values);
        written.map_or(AddOutcome::Dropped, |()| AddOutcome::Added)
    }

    /// Removes the updates that are far larger than the others, and returns their rejections.
    pub(super) fn take_outliers(&mut self, model: impl FnOnce() -> f64) -> Vec<(String, UpdateRejection)> {
        let outliers = self.magnitudes.take_outliers(model);
        if let Some(spool) = &mut self.spool {
            for (worker, _) in &outliers {
                spool.remove(worker);
            }
        }
        outliers
    }

    /// Runs the combiner over the spool file. Returns `None` if the coordinator shuts down first.
    pub(super) fn finish(
        &mut self,
        combiner: &Combiner,
        record: &RunRecord,
        context: &impl AggregationContext,
    ) -> Option<Result<Vectors, String>> {
        let spool = self.spool.take()?;
        let folds = &context.run().folds;
        let mut centres = Vectors::new();
        for fold in folds {
            if let Some(digest) = record.vectors.get(&centre_name(fold.into)) {
                let centre = context.read_vector(*digest)?;
                centres.insert(fold.into.to_owned(), centre);
            }
        }
        let centre = |fold: &str| centres.get(fold).cloned();
        context.access_spool(|| match spool.combine(combiner, folds, centre) {
            Ok(means) => Ok(Ok(means)),
            Err(SpoolError::File(error)) => Err(error),
            Err(error) => Ok(Err(error.to_string())),
        })
    }
}
