//! A relay's download cache. Each vector is fetched once, stored on disk under its digest, and served from
//! there.

use super::{lock, upstream::UpstreamLink};
use crate::{fleet::Fleet, run::RunContext, store::Store};
use proto::{
    chunk::ChunkAssembler,
    current::{Assignment, Chunk, ErrorCode, FetchRequest, VectorRef},
    digest::Digest,
    limits::STALL,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

/// The number of consecutive attempts without progress after which a download fails.
const TRIES: u32 = 5;
const RETRY: Duration = Duration::from_millis(500);

/// The vectors that a run's assignments refer to.
#[derive(Debug, Default)]
struct RunVectors {
    round: u64,
    /// Their lengths by digest, for the current and the previous round.
    lengths: [BTreeMap<Digest, u64>; 2],
}

/// Tracks the vectors that workers will request, and fetches them from the coordinator on demand.
pub(crate) struct VectorCache {
    link: Arc<UpstreamLink>,
    store: Arc<Store>,
    fleet: Arc<Fleet>,
    runs: Mutex<BTreeMap<String, RunVectors>>,
    fetching: Mutex<BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
}

impl VectorCache {
    /// Creates an empty cache.
    pub(super) fn new(link: Arc<UpstreamLink>, parts: &RunContext) -> Self {
        let store = Arc::clone(&parts.store);
        let fleet = Arc::clone(&parts.fleet);
        Self { link, store, fleet, runs: Mutex::default(), fetching: Mutex::default() }
    }

    /// Registers vectors that a run refers to.
    pub(super) fn add<'a>(&self, run: &str, vectors: impl Iterator<Item = &'a VectorRef>) {
        let mut runs = lock(&self.runs);
        let named = runs.entry(run.to_owned()).or_default();
        named.lengths[0].extend(vectors.flat_map(downloads));
    }

    /// Switches a run to this round. Returns false if it was already the current one.
    fn switch_round(&self, run: &str, round: u64) -> bool {
        let mut runs = lock(&self.runs);
        let named = runs.entry(run.to_owned()).or_default();
        let is_other = named.round != round || named.lengths[0].is_empty();
        if is_other {
            named.round = round;
            named.lengths.swap(0, 1);
            named.lengths[0].clear();
        }
        is_other
    }

    fn length(&self, run: &str, digest: Digest) -> Option<u64> {
        lock(&self.runs).get(run)?.lengths.iter().find_map(|lengths| lengths.get(&digest).copied())
    }

    /// Registers the vectors of a round, and deletes those that no run needs any more.
    pub(super) fn expect_round(&self, order: &Assignment) {
        if self.switch_round(&order.run, order.round) {
            let digests = order.vectors.iter().flat_map(downloads).map(|(digest, _)| digest).collect();
            self.fleet.collect_vectors(&order.run, digests);
        }
        self.add(&order.run, order.vectors.iter());
    }

    /// Deletes the vectors of an ended run, unless another run needs them.
    pub(super) fn forget_run(&self, run: &str) {
        if lock(&self.runs).remove(run).is_some() {
            // Collect twice, because each call keeps the vectors of the previous call.
            for _ in 0..2 {
                self.fleet.collect_vectors(run, BTreeSet::new());
            }
            if let Err(error) = self.store.blobs().shrink() {
                tracing::warn!(%error, "spare files cannot be removed");
            }
        }
    }

    /// Ensures that a vector is cached. For an unregistered vector, returns the coordinator's stream instead.
    pub(crate) async fn provide(
        self: &Arc<Self>,
        request: &FetchRequest,
    ) -> Result<Option<Streaming<Chunk>>, Status> {
        let digest = Digest::from_bytes(&request.digest)
            .map_err(|error| ErrorCode::Malformed.status(error.to_string()))?;
        if self.holds(digest)? {
            return Ok(None);
        }
        // A vector that does not fit in memory is streamed through.
        let fits = |length: &u64| crate::memory::check_vector(*length as usize).is_ok();
        let Some(length) = self.length(&request.run, digest).filter(fits) else {
            return Ok(Some(self.link.vectors()?.fetch(request.clone()).await?.into_inner()));
        };
        // The fetch continues if the requesting worker gives up, so that the next request benefits.
        let cache = Arc::clone(self);
        let run = request.run.clone();
        let fetched = tokio::spawn(async move { cache.fetch_once(&run, digest, length).await });
        fetched.await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(None)
    }

    fn holds(&self, digest: Digest) -> Result<bool, Status> {
        Ok(self.store.blobs().reader(digest)?.is_some())
    }

    async fn fetch_once(&self, run: &str, digest: Digest, length: u64) -> Result<(), Status> {
        let turn = Arc::clone(lock(&self.fetching).entry(digest).or_default());
        let _one_at_a_time = turn.lock().await;
        let kept = self.fetch_and_keep(run, digest, length).await;
        lock(&self.fetching).remove(&digest);
        kept
    }

    async fn fetch_and_keep(&self, run: &str, digest: Digest, length: u64) -> Result<(), Status> {
        if self.holds(digest)? {
            return Ok(());
        }
        let vector = Arc::new(self.fetch(run, digest, length).await?);
        let store = Arc::clone(&self.store);
        tokio::task::spawn_blocking(move || store.blobs().put(&vector))
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        self.fleet.retain_vector(run, digest);
        Ok(())
    }

    async fn fetch(&self, run: &str, digest: Digest, length: u64) -> Result<Vec<f32>, Status> {
        let length = usize::try_from(length).unwrap_or(usize::MAX / 4);
        let mut assembler = ChunkAssembler::growing(length, digest);
        let mut tries = 0;
        while !assembler.is_complete() {
            let before = assembler.received();
            let Err(status) = self.receive(run, &mut assembler).await else { continue };
            tries = if assembler.received() > before { 0 } else { tries + 1 };
            let is_final =
                matches!(status.code(), Code::NotFound | Code::InvalidArgument | Code::PermissionDenied);
            if is_final || tries == TRIES {
                return Err(status);
            }
            tracing::warn!(run, %digest, why = status.message(), "download interrupted, resuming");
            sleep(RETRY).await;
        }
        assembler.finish().map_err(|error| Status::unavailable(format!("vector {digest}: {error}")))
    }

    async fn receive(&self, run: &str, assembler: &mut ChunkAssembler) -> Result<(), Status> {
        let request = FetchRequest {
            digest: assembler.announced().0.to_vec(),
            offset: assembler.received(),
            run: run.to_owned(),
        };
        let stalled = |_| Status::unavailable(format!("no byte for {} s", STALL.as_secs()));
        let mut client = self.link.vectors()?;
        let mut chunks = timeout(STALL, client.fetch(request)).await.map_err(stalled)??.into_inner();
        while let Some(chunk) = timeout(STALL, chunks.message()).await.map_err(stalled)?? {
            assembler.push(&chunk).map_err(|error| Status::unavailable(error.to_string()))?;
        }
        if assembler.is_complete() { Ok(()) } else { Err(Status::unavailable("the stream ended early")) }
    }
}

/// Returns the digest and length of a vector, and those of its compressed form.
fn downloads(vector: &VectorRef) -> impl Iterator<Item = (Digest, u64)> {
    let encoded = vector.encoded.iter().map(|encoded| (&encoded.digest, encoded.length));
    let all = encoded.chain([(&vector.digest, vector.length)]);
    all.filter_map(|(digest, length)| Some((Digest::from_bytes(digest).ok()?, length)))
}
