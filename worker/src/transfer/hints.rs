//! Keeps the hints that precede a session's jobs, until a transfer uses them. A missing hint costs only a round trip.

use bytes::Bytes;
use platform::sync::lock;
use proto::v1::{InlineVector, JobHints};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

/// The oldest hints are dropped beyond these limits, because a declined job never uses its own.
const ENTRIES: usize = 256;
const BYTES: usize = 8 << 20;

#[derive(Debug, Default)]
struct StoredHints {
    vectors: VecDeque<InlineVector>,
    /// The size up to which a run's next upload need not wait for `Ready`.
    early_uploads: VecDeque<(String, u64)>,
}

/// The hints of one session. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionHints(Arc<Mutex<StoredHints>>);

impl SessionHints {
    pub(crate) fn add(&self, JobHints { run, vectors, early_upload_bytes }: JobHints) {
        let stored = &mut *lock(&self.0);
        // A slice would keep the whole receive buffer alive.
        let detach =
            |vector: InlineVector| InlineVector { data: Bytes::copy_from_slice(&vector.data), ..vector };
        stored.vectors.extend(vectors.into_iter().map(detach));
        while stored.vectors.len() > ENTRIES
            || stored.vectors.iter().map(|vector| vector.data.len()).sum::<usize>() > BYTES
        {
            stored.vectors.pop_front();
        }
        stored.early_uploads.retain(|(other, _)| *other != run);
        stored.early_uploads.push_front((run, early_upload_bytes));
        stored.early_uploads.truncate(ENTRIES);
    }

    pub(super) fn has_vector(&self, digest: &[u8]) -> bool {
        lock(&self.0).vectors.iter().any(|vector| vector.digest == digest)
    }

    /// Returns the bytes that were sent under a digest. The caller must verify them.
    pub(super) fn take_vector(&self, digest: &[u8]) -> Option<Bytes> {
        let vectors = &mut lock(&self.0).vectors;
        vectors.remove(vectors.iter().position(|vector| vector.digest == digest)?).map(|vector| vector.data)
    }

    /// Returns, once, whether an upload may start without waiting.
    pub(super) fn take_early_upload(&self, run: &str, bytes: u64) -> bool {
        let uploads = &mut lock(&self.0).early_uploads;
        let index = uploads.iter().position(|(other, _)| other == run);
        index.and_then(|index| uploads.remove(index)).is_some_and(|(_, limit)| bytes <= limit)
    }
}
