//! Streams a stored vector in chunks, at the pace of HTTP/2 flow control.
//!
//! Chunks in the page cache are read inline, and only the others use a blocking thread. One thread for each
//! of many slow readers would cost more memory than the chunks.

use crate::{aggregation::shared_run::SharedRun, store::BlobReader};
use futures::{Stream, stream};
use proto::{
    digest::Digest,
    v1::{Chunk, ErrorCode},
};
use std::sync::{Arc, atomic::Ordering};
use tonic::Status;

/// A download in progress.
pub(super) struct VectorDownload {
    reader: Arc<BlobReader>,
    /// The offset of the first byte not yet sent.
    offset: u64,
    /// The run whose count of interrupted downloads this download affects.
    run: Option<Arc<SharedRun>>,
}

impl VectorDownload {
    pub(super) fn new(reader: BlobReader, offset: u64, run: Option<Arc<SharedRun>>) -> Self {
        Self { reader: Arc::new(reader), offset, run }
    }
}

impl Drop for VectorDownload {
    fn drop(&mut self) {
        if let Some(run) = self.run.as_ref().filter(|_| self.offset < self.reader.length()) {
            run.broken_down.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns the stream of a vector's chunks, from the download's offset.
pub(super) fn chunks(
    digest: Digest,
    sending: VectorDownload,
) -> impl Stream<Item = Result<Chunk, Status>> + Send + 'static {
    stream::try_unfold(sending, move |mut sending| async move {
        let offset = sending.offset;
        if offset >= sending.reader.length() {
            return Ok(None);
        }
        let read = if let Some(chunk) = sending.reader.cached_chunk(offset) {
            Ok(Some(chunk))
        } else {
            let reader = Arc::clone(&sending.reader);
            tokio::task::spawn_blocking(move || reader.chunk(offset)).await.map_err(Into::into).flatten()
        };
        let chunk: Option<Chunk> = read
            .map_err(|error: std::io::Error| ErrorCode::Store.status(format!("vector {digest}: {error}")))?;
        Ok(chunk.map(|chunk| {
            sending.offset += chunk.data.len() as u64;
            (chunk, sending)
        }))
    })
}
