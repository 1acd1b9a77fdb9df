//! Holds a run's uploads while they arrive. No upload waits for another site's link.
//!
//! Payloads within the memory budget stay in memory, and the others go to encrypted files. A site has at most one
//! payload here, because its next stream takes over from the earlier one. Only a complete payload needs one of the
//! slots, which bound the memory for decoding and aggregation.

use super::{
    buffer_pool::BufferPool,
    combine::SPOOL_DIR,
    numerics::PayloadStats,
    payload::{PayloadSink, SpillFile},
    upload::{InterruptedUpload, PartialUpload},
};
use crate::Config;
use platform::sync::lock;
use proto::{chunk::ChunkAssembler, digest::Digest, limits::CHUNK_BYTES};
use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// While memory changes hands at least this often, the network is fast enough that a file would cost more than waiting.
const TURNOVER: Duration = Duration::from_millis(100);
/// The longest that an upload waits for such memory.
const MEMORY_WAIT: Duration = Duration::from_secs(1);
/// The most threads that write a run's files.
const WRITERS: usize = 4;

/// The uploads of one run that are not aggregated yet.
#[derive(Debug)]
pub(crate) struct UploadInbox {
    sites: Mutex<BTreeMap<String, SiteUpload>>,
    /// The memory budget, with one permit for each `unit_bytes`.
    memory: Arc<Semaphore>,
    memory_permits: usize,
    /// The size of an update, or of a chunk if that is larger. Sums and answers can take several units.
    unit_bytes: u64,
    last_allocated: Mutex<Option<Instant>>,
    /// One permit for each payload in memory that belongs in a file, after the disk has failed.
    without_disk: Arc<Semaphore>,
    has_disk_failed: AtomicBool,
    folder: PathBuf,
    writers: Arc<Semaphore>,
    slots: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct SiteUpload {
    /// Stops the site's newest stream.
    stop: CancellationToken,
    /// Locked by the stream that is receiving.
    interrupted: Arc<tokio::sync::Mutex<Option<InterruptedUpload>>>,
}

/// One stream's exclusive right to upload for a site.
#[derive(Debug)]
pub(crate) struct UploadClaim {
    /// Cancelled when a newer stream takes over, or the round ends.
    pub(crate) stop: CancellationToken,
    /// Whether an earlier stream was still active. It may have delivered the update since.
    pub(crate) has_taken_over: bool,
    interrupted: OwnedMutexGuard<Option<InterruptedUpload>>,
}

impl UploadClaim {
    /// Returns what earlier streams have received of this payload. Discards any other payload.
    pub(crate) fn resume(&mut self, round: u64, digest: Digest) -> Option<PartialUpload> {
        let kept = self.interrupted.take()?;
        (kept.round == round && kept.incoming.receptacle.announced() == digest).then_some(kept.incoming)
    }

    /// Keeps a partial payload for the site's next stream, unless other sites may be waiting for its memory.
    pub(crate) fn keep(mut self, round: u64, incoming: PartialUpload) {
        if incoming.received() > 0 && !incoming.blocks_others {
            *self.interrupted = Some(InterruptedUpload { round, incoming });
        }
    }
}

impl UploadInbox {
    /// Creates the inbox of a run whose payloads have `bytes` each, and of which `slots` are aggregated at a time.
    pub(crate) fn new(config: &Config, bytes: u64, slots: usize) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        let memory_permits = config.uploads_in_memory(bytes);
        Self {
            sites: Mutex::default(),
            memory: semaphore(memory_permits),
            memory_permits,
            unit_bytes: bytes.max(CHUNK_BYTES as u64),
            last_allocated: Mutex::default(),
            without_disk: semaphore(slots),
            has_disk_failed: false.into(),
            folder: config.data_dir.join(SPOOL_DIR),
            writers: semaphore(WRITERS),
            slots: semaphore(slots),
        }
    }

    /// Stops a site's earlier stream, and waits until it has handed over what it received.
    pub(crate) async fn claim(&self, worker: &str) -> UploadClaim {
        let stop = CancellationToken::new();
        let interrupted = {
            let mut sites = lock(&self.sites);
            let site = sites.entry(worker.to_owned()).or_default();
            std::mem::replace(&mut site.stop, stop.clone()).cancel();
            Arc::clone(&site.interrupted)
        };
        match Arc::clone(&interrupted).try_lock_owned() {
            Ok(interrupted) => UploadClaim { stop, has_taken_over: false, interrupted },
            Err(_) => UploadClaim { stop, has_taken_over: true, interrupted: interrupted.lock_owned().await },
        }
    }

    /// Creates the destination of a payload of `words` words.
    pub(crate) async fn allocate(
        &self,
        words: usize,
        digest: Digest,
        survey: PayloadStats,
        buffers: &BufferPool,
    ) -> PartialUpload {
        // A connection buffers one chunk anyway.
        let is_small = 4 * words <= CHUNK_BYTES;
        let mut permit = if is_small { None } else { self.reserve_memory(words).await };
        let blocks_others = !is_small && permit.is_none();
        if blocks_others {
            if let Some(file) = self.create_file(words, digest) {
                return PartialUpload { receptacle: PayloadSink::File(file), survey, blocks_others: false };
            }
            permit = Arc::clone(&self.without_disk).acquire_owned().await.ok();
        }
        let receptacle = PayloadSink::Memory(ChunkAssembler::filling(buffers.take(words), digest), permit);
        PartialUpload { receptacle, survey, blocks_others }
    }

    async fn reserve_memory(&self, words: usize) -> Option<OwnedSemaphorePermit> {
        // Rounding down lets a masked update, which also carries shares, count as one.
        let units = (4 * words as u64 / self.unit_bytes).max(1);
        if units > self.memory_permits as u64 {
            return None;
        }
        let start = Instant::now();
        let deadline =
            || lock(&self.last_allocated).map_or(start, |last| last + TURNOVER).min(start + MEMORY_WAIT);
        let mut acquiring = pin!(Arc::clone(&self.memory).acquire_many_owned(units as u32));
        loop {
            if let Ok(permit) = timeout_at(deadline(), &mut acquiring).await {
                *lock(&self.last_allocated) = Some(Instant::now());
                return permit.ok();
            }
            if deadline() <= Instant::now() {
                return None;
            }
        }
    }

    fn create_file(&self, words: usize, digest: Digest) -> Option<SpillFile> {
        if self.has_disk_failed.load(Ordering::Relaxed) {
            return None;
        }
        let file = SpillFile::create(&self.folder, words, digest, Arc::clone(&self.writers));
        file.inspect_err(|error| self.note_disk_failure(error)).ok()
    }

    /// Records that a file has failed. For the rest of the round, uploads take turns in memory.
    pub(crate) fn note_disk_failure(&self, error: &io::Error) {
        if !self.has_disk_failed.swap(true, Ordering::Relaxed) {
            tracing::warn!(folder = %self.folder.display(), %error, "cannot keep an upload in a file, so this \
                round's uploads wait for each other; check the free space and the limit on open files");
        }
    }

    /// Waits until a complete payload may be decoded and aggregated.
    pub(crate) async fn slot(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Stops all streams and deletes all partial payloads.
    pub(crate) fn clear(&self) {
        let sites = std::mem::take(&mut *lock(&self.sites));
        for site in sites.into_values() {
            site.stop.cancel();
        }
        self.has_disk_failed.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use proto::chunk::{TransferChecks, chunk};
    use std::path::Path;

    const WORDS: usize = CHUNK_BYTES;
    const DIGEST: Digest = Digest([1; 32]);

    /// Returns an inbox with memory for one payload, and one slot.
    fn inbox(folder: &Path) -> UploadInbox {
        let config = Config { data_dir: folder.to_owned(), upload_memory_mib: 0, ..Config::default() };
        UploadInbox::new(&config, 4 * WORDS as u64, 1)
    }

    async fn start(inbox: &UploadInbox, words: usize) -> PartialUpload {
        let survey = PayloadStats::new(std::iter::empty());
        let mut upload = inbox.allocate(words, DIGEST, survey, &BufferPool::new(1)).await;
        upload.push(&chunk(0, vec![7; 8].into()), TransferChecks::All).unwrap();
        upload
    }

    fn is_in_memory(upload: &PartialUpload) -> bool {
        matches!(upload.receptacle, PayloadSink::Memory(..))
    }

    #[tokio::test]
    async fn large_payloads_beyond_the_budget_go_to_files_and_take_no_slot() {
        let folder = tempfile::tempdir().unwrap();
        let inbox = inbox(folder.path());
        let mut uploads = Vec::new();
        for words in [WORDS, WORDS, WORDS, 100] {
            uploads.push(start(&inbox, words).await);
        }
        assert_eq!(uploads.iter().map(is_in_memory).collect::<Vec<_>>(), [true, false, false, true]);
        assert_eq!(inbox.slots.available_permits(), 1);
        uploads.remove(0);
        assert!(is_in_memory(&start(&inbox, WORDS).await));
    }

    #[tokio::test]
    async fn a_retry_takes_over_until_the_round_ends() {
        let folder = tempfile::tempdir().unwrap();
        let inbox = inbox(folder.path());
        let first = inbox.claim("a").await;
        assert!(!inbox.claim("b").await.has_taken_over && !first.stop.is_cancelled());
        let upload = start(&inbox, WORDS).await;
        let hand_over = async {
            first.stop.cancelled().await;
            first.keep(3, upload);
        };
        let (mut second, ()) = tokio::join!(inbox.claim("a"), hand_over);
        let resumed = second.resume(3, DIGEST).unwrap();
        assert_eq!((second.has_taken_over, resumed.received()), (true, 8));
        inbox.clear();
        assert!(second.stop.is_cancelled());
        second.keep(3, resumed);
        assert_eq!(inbox.memory.available_permits(), 1);
        assert!(inbox.claim("a").await.resume(3, DIGEST).is_none());
    }

    #[tokio::test]
    async fn without_a_disk_uploads_take_turns_and_a_lost_site_blocks_none() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(SPOOL_DIR), "no folder").unwrap();
        let inbox = inbox(folder.path());
        let (first, second) = (start(&inbox, WORDS).await, start(&inbox, WORDS).await);
        assert!(is_in_memory(&first) && is_in_memory(&second));
        // This one exceeds the whole budget, so it does not wait for that.
        let third = || start(&inbox, 2 * WORDS);
        assert!(third().now_or_never().is_none());
        inbox.claim("second").await.keep(0, second);
        assert!(third().now_or_never().is_some());
    }
}
