//! Robust aggregation: updates are written to a spool file, and the combiner reads all of them during the commit.

use super::AddOutcome;
use crate::{
    run::{
        ValidatedUpdate,
        combine::{SPOOL_DIR, centre_name},
        context::BlockingContext,
    },
    spool::{SpoolError, UpdateSpool},
    store::{RunRecord, StoreError},
};
use algorithms::{Vectors, combine::Combiner};
use std::path::PathBuf;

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
        context: &BlockingContext,
    ) -> Result<AddOutcome, String> {
        let ValidatedUpdate { worker, payload, metadata, .. } = update;
        let values = payload.into_values().map_err(|error| format!("cannot store an update: {error}"))?;
        let written = context.retry_write(|| {
            let spool = match &mut self.spool {
                Some(spool) => spool,
                empty => {
                    empty.insert(UpdateSpool::create(&context.spool_folder, context.shared.upload.clone())?)
                }
            };
            spool.add(&worker, metadata, draws, &[&values])
        });
        if written.is_none() {
            // The coordinator is shutting down. Without a spool the round cannot commit, so it is repeated.
            self.spool = None;
        }
        context.shared.buffers.give(values);
        Ok(AddOutcome::Added)
    }

    /// Runs the combiner over the spool file. Returns `None` if the coordinator shuts down first.
    pub(super) fn finish(
        &mut self,
        record: &RunRecord,
        context: &BlockingContext,
    ) -> Option<Result<Vectors, String>> {
        let spool = self.spool.take()?;
        let folds = &context.shared.folds;
        let mut centres = Vectors::new();
        for fold in folds {
            if let Some(digest) = record.vectors.get(&centre_name(fold.into)) {
                let centre = context.retry(|| context.store.blobs().get(*digest, Vec::new))?;
                centres.insert(fold.into.to_owned(), centre);
            }
        }
        let centre = |fold: &str| centres.get(fold).cloned();
        context.retry(|| match spool.combine(&self.combiner, folds, centre) {
            Ok(means) => Ok(Ok(means)),
            Err(SpoolError::File(error)) => {
                Err(StoreError::Directory { path: PathBuf::from(SPOOL_DIR), detail: error.to_string() })
            }
            Err(error) => Ok(Err(error.to_string())),
        })
    }
}
