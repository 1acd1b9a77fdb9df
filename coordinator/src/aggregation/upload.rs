//! The states of an upload: `PartialUpload` while it is received, `ReceivedUpload` when it is complete, and
//! `ValidatedUpdate` once it is validated.

use super::{
    inbox::UploadClaim,
    numerics::PayloadStats,
    payload::{PayloadSink, ReceivedPayload},
};
use crate::machine::UpdateStats;
use algorithms::{fold::UploadMetadata, update_range::fits_fixed_point};
use proto::{
    chunk::{ChunkError, TransferChecks},
    v1::{Chunk, UploadReply},
};
use std::io;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;

/// An update that has passed validation, with its metadata.
#[derive(Debug)]
pub(crate) struct ValidatedUpdate {
    pub(crate) worker: String,
    pub(crate) round: u64,
    pub(crate) stats: UpdateStats,
    pub(crate) metadata: UploadMetadata,
    /// Whether the update changes no weight.
    pub(crate) is_empty: bool,
    /// The largest element after scaling.
    pub(crate) magnitude: f64,
    pub(crate) payload: ReceivedPayload,
}

impl ValidatedUpdate {
    /// Returns whether a fixed-point sum can take the update.
    pub(crate) fn fits_fixed_point(&self) -> bool {
        fits_fixed_point(&self.metadata, self.magnitude)
    }
}

/// An upload that is still being received.
#[derive(Debug)]
pub(crate) struct PartialUpload {
    pub(crate) receptacle: PayloadSink,
    pub(crate) survey: PayloadStats,
    /// Whether other uploads may have to wait for its memory, because the disk has failed.
    pub(super) blocks_others: bool,
}

impl PartialUpload {
    /// Returns the number of bytes received, which is the offset at which to resume.
    pub(crate) fn received(&self) -> u64 {
        self.receptacle.received()
    }

    /// Returns whether all bytes have arrived.
    pub(crate) fn is_complete(&self) -> bool {
        self.receptacle.is_complete()
    }

    /// Appends the next chunk. On error, the part already received is unchanged.
    pub(crate) fn push(&mut self, chunk: &Chunk, checks: TransferChecks) -> Result<(), ChunkError> {
        self.receptacle.push(chunk, checks, &mut self.survey)
    }

    /// Writes buffered chunks to the spill file, if the upload has one.
    pub(crate) async fn flush_to_disk(&mut self) -> io::Result<()> {
        match &mut self.receptacle {
            PayloadSink::Memory(..) => Ok(()),
            PayloadSink::File(spill) => spill.flush(&self.survey).await,
        }
    }

    /// Finishes the upload, after checking its length and digest.
    pub(crate) fn finish(self) -> Result<(ReceivedPayload, PayloadStats), ChunkError> {
        Ok((self.receptacle.finish()?, self.survey))
    }
}

/// An upload that is complete but not yet validated.
#[derive(Debug)]
pub(crate) struct ReceivedUpload {
    pub(crate) payload: ReceivedPayload,
    pub(crate) survey: PayloadStats,
    /// The site's claim and the slot for aggregation. Both must be held until the run has decided.
    pub(crate) slot: (UploadClaim, OwnedSemaphorePermit),
}

/// An interrupted upload that the worker may resume.
#[derive(Debug)]
pub(crate) struct InterruptedUpload {
    pub(crate) round: u64,
    pub(crate) incoming: PartialUpload,
}

pub(crate) type UploadReplies = mpsc::Sender<Result<UploadReply, Status>>;
