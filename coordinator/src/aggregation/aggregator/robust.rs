//! Robust aggregation: updates are written to a spool file, and the combiner reads all of them during the commit.

use super::{AddOutcome, AggregationContext};
use crate::{
    aggregation::{
        combine::centre_name,
        spool::{SpoolError, UpdateSpool},
        upload::ValidatedUpdate,
    },
    store::RunRecord,
};
use algorithms::{Vectors, combine::Combiner};

/// A combiner and the file that holds the round's updates.
#[derive(Debug)]
pub(crate) struct SpooledUpdates {
    combiner: Combiner,
    /// `None` until the first update arrives.
    spool: Option<UpdateSpool>,
}

impl SpooledUpdates {
    pub(super) fn new(combiner: Combiner) -> Self {
        Self { combiner, spool: None }
    }

    /// Appends an update to the spool file, retrying until the disk accepts it.
    pub(super) fn add(
        &mut self,
        update: ValidatedUpdate,
        draws: usize,
        context: &impl AggregationContext,
    ) -> Result<AddOutcome, String> {
        let ValidatedUpdate { worker, payload, metadata, .. } = update;
        let values = payload.into_values().map_err(|error| format!("cannot store an update: {error}"))?;
        let written = context.access_spool(|| {
            let spool = match &mut self.spool {
                Some(spool) => spool,
                empty => {
                    empty.insert(UpdateSpool::create(context.spool_folder(), context.run().upload.clone())?)
                }
            };
            spool.add(&worker, metadata, draws, &[&values])
        });
        if written.is_none() {
            // The coordinator is shutting down. Without a spool the round cannot commit, so it is repeated.
            self.spool = None;
        }
        context.run().buffers.give(values);
        Ok(AddOutcome::Added)
    }

    /// Runs the combiner over the spool file. Returns `None` if the coordinator shuts down first.
    pub(super) fn finish(
        &mut self,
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
        context.access_spool(|| match spool.combine(&self.combiner, folds, centre) {
            Ok(means) => Ok(Ok(means)),
            Err(SpoolError::File(error)) => Err(error),
            Err(error) => Ok(Err(error.to_string())),
        })
    }
}
