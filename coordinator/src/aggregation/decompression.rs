//! Allocates upload buffers and decompresses payloads. A compressed payload is checked by length, checksum
//! and digest like any other. It is then decompressed on a blocking thread, and the result is validated as
//! usual.

use super::{
    numerics::{BLOCK, PayloadStats},
    payload::{PayloadSink, ReceivedPayload, SpillFile},
    shared_run::SharedRun,
};
use crate::machine::UpdateRejection;
use algorithms::compress::CompressError;
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    v1::{ElementType, RejectReason},
};
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

/// The number of words above which a relay's sum is received into a file.
const SUM_WORDS_IN_MEMORY: usize = 2 << 20;

impl SharedRun {
    /// Returns the element type that uploads must declare.
    pub(crate) fn element(&self) -> ElementType {
        if self.packing.is_some() { ElementType::Packed } else { ElementType::F32 }
    }

    /// Allocates the destination of an upload's payload, and its statistics.
    pub(crate) fn allocate_upload(&self, announced: Digest) -> (PayloadSink, PayloadStats) {
        if let Some(packing) = &self.packing {
            // Compressed bytes have no meaningful statistics.
            let length = self.wire_words();
            let words = if packing.is_dense() { self.buffers.take(length) } else { vec![0.0; length] };
            return (PayloadSink::memory(words, announced), PayloadStats::new(std::iter::empty()));
        }
        let place = Arc::clone(&self.in_memory).try_acquire_owned().ok();
        let spill = if place.is_none() { self.spill(self.wire_words(), announced) } else { None };
        let receptacle = spill.map_or_else(
            || {
                PayloadSink::Memory(
                    ChunkAssembler::filling(self.buffers.take(self.wire_words()), announced),
                    place,
                )
            },
            PayloadSink::File,
        );
        (receptacle, self.survey())
    }

    /// Allocates the destination of a relay's sum. Large sums go to files, so that the memory estimate of a run holds
    /// for any number of relays.
    pub(crate) fn allocate_sum(&self, words: usize, announced: Digest) -> (PayloadSink, PayloadStats) {
        match (words > SUM_WORDS_IN_MEMORY).then(|| self.spill(words, announced)).flatten() {
            // A spill file writes only what the statistics have scanned.
            Some(file) => (PayloadSink::File(file), PayloadStats::new(std::iter::once(words))),
            None => (PayloadSink::memory(vec![0.0; words], announced), PayloadStats::new(std::iter::empty())),
        }
    }

    fn spill(&self, words: usize, announced: Digest) -> Option<SpillFile> {
        let folder = self.spill_folder.as_ref().filter(|_| !self.has_failed.load(Ordering::Relaxed))?;
        SpillFile::create(folder, words, announced).map_err(|error| self.note_failure(&error)).ok()
    }

    /// Records that a spill file failed, so that later payloads stay in memory.
    pub(crate) fn note_failure(&self, error: &io::Error) {
        tracing::warn!(run = self.id, %error, "cannot write an upload to a file; keeping all further uploads in \
            memory");
        self.has_failed.store(true, Ordering::Relaxed);
    }

    fn survey(&self) -> PayloadStats {
        PayloadStats::new(self.upload.iter().map(|(_, length)| *length))
    }

    /// Decompresses a complete payload if the run uses compression. Returns the values and their statistics.
    pub(crate) async fn decompress(
        self: &Arc<Self>,
        payload: ReceivedPayload,
        survey: PayloadStats,
    ) -> Result<(ReceivedPayload, PayloadStats), UpdateRejection> {
        if self.packing.is_none() {
            return Ok((payload, survey));
        }
        let shared = Arc::clone(self);
        let unpacked = tokio::task::spawn_blocking(move || {
            let packing = shared.packing.as_ref().expect("the run compresses its uploads");
            let words = payload.into_values().map_err(|error| error.to_string())?;
            let mut survey = shared.survey();
            if packing.is_dense() {
                let upload = packing.dense_upload(words).map_err(|error| error.to_string())?;
                let mut block = vec![0.0; BLOCK];
                loop {
                    let start = survey.seen();
                    let values = &mut block[..BLOCK.min(upload.length() - start)];
                    upload.decode_into(start, values);
                    survey.extend_from(start, values);
                    if survey.seen() == upload.length() {
                        return Ok((ReceivedPayload::Encoded(upload), survey));
                    }
                }
            }
            let values = packing.unpack(&words).map_err(|error: CompressError| error.to_string())?;
            survey.extend(&values);
            Ok((values.into(), survey))
        });
        let unpacked = unpacked.await.map_err(|error| error.to_string()).flatten();
        unpacked.map_err(|detail| UpdateRejection::new(RejectReason::Compression, detail))
    }
}
