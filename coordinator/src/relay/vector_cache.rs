//! A relay's download cache. Each vector is fetched once, stored on disk under its digest, and served from
//! there. A vector that cannot be stored is streamed from the coordinator to each worker.

use super::upstream::UpstreamLink;
use crate::{
    run::RunContext,
    store::StoreError,
    system::{disk, health::HealthComponent},
};
use platform::sync::lock;
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    limits::STALL,
    link::unless_stalled,
    v1::{Assignment, Chunk, ErrorCode, FetchRequest, VectorRef},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;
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
    /// Those that could not be written in this round.
    unwritable: BTreeSet<Digest>,
}

/// Tracks the vectors that workers will request, and fetches them from the coordinator on demand.
pub(crate) struct VectorCache {
    link: Arc<UpstreamLink>,
    parts: RunContext,
    runs: Mutex<BTreeMap<String, RunVectors>>,
    fetching: Mutex<BTreeMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
}

impl VectorCache {
    /// Creates an empty cache.
    pub(super) fn new(link: Arc<UpstreamLink>, parts: &RunContext) -> Self {
        Self { link, parts: parts.clone(), runs: Mutex::default(), fetching: Mutex::default() }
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
            named.unwritable.clear();
        }
        is_other
    }

    /// Returns the length of a vector that should be cached.
    fn length(&self, run: &str, digest: Digest) -> Option<u64> {
        let runs = lock(&self.runs);
        let named = runs.get(run).filter(|named| !named.unwritable.contains(&digest))?;
        named.lengths.iter().find_map(|lengths| lengths.get(&digest).copied())
    }

    /// Registers the vectors of a round, and deletes those that no run needs any more.
    pub(super) fn expect_round(&self, order: &Assignment) {
        if self.switch_round(&order.run, order.round) {
            let digests = order.vectors.iter().flat_map(downloads).map(|(digest, _)| digest).collect();
            self.parts.fleet.collect_vectors(&order.run, digests);
        }
        self.add(&order.run, order.vectors.iter());
    }

    /// Deletes the vectors of an ended run, unless another run needs them.
    pub(super) fn forget_run(&self, run: &str) {
        if lock(&self.runs).remove(run).is_some() {
            // Collect twice, because each call keeps the vectors of the previous call.
            for _ in 0..2 {
                self.parts.fleet.collect_vectors(run, BTreeSet::new());
            }
            if let Err(error) = self.parts.store.blobs().shrink() {
                tracing::warn!(%error, "spare files cannot be removed");
            }
        }
    }

    /// Ensures that a vector is cached. If it cannot be, returns the coordinator's stream instead.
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
        let fits = |length: &u64| crate::run::memory::check_vector(*length as usize).is_ok();
        if let Some(length) = self.length(&request.run, digest).filter(fits) {
            // The fetch continues if the requesting worker gives up, so that the next request benefits.
            let cache = Arc::clone(self);
            let run = request.run.clone();
            let fetched = tokio::spawn(async move { cache.fetch_once(&run, digest, length).await });
            fetched.await.map_err(|error| Status::internal(error.to_string()))??;
            if self.holds(digest)? {
                return Ok(None);
            }
        }
        Ok(Some(self.link.vectors()?.fetch(request.clone()).await?.into_inner()))
    }

    fn holds(&self, digest: Digest) -> Result<bool, Status> {
        Ok(self.parts.store.blobs().reader(digest)?.is_some())
    }

    async fn fetch_once(&self, run: &str, digest: Digest, length: u64) -> Result<(), Status> {
        let turn = Arc::clone(lock(&self.fetching).entry(digest).or_default());
        let _one_at_a_time = turn.lock().await;
        let kept = self.fetch_and_keep(run, digest, length).await;
        lock(&self.fetching).remove(&digest);
        kept
    }

    async fn fetch_and_keep(&self, run: &str, digest: Digest, length: u64) -> Result<(), Status> {
        if self.holds(digest)? || self.length(run, digest).is_none() {
            return Ok(());
        }
        let vector = Arc::new(self.fetch(run, digest, length).await?);
        let store = Arc::clone(&self.parts.store);
        let written = tokio::task::spawn_blocking(move || store.blobs().put(&vector)).await;
        match written.map_err(|error| Status::internal(error.to_string()))? {
            Ok(_) => {
                self.parts.fleet.retain_vector(run, digest);
                self.parts.health.report_healthy(HealthComponent::Store);
            }
            Err(error) => self.report_unwritable(run, digest, &error),
        }
        Ok(())
    }

    /// Reports a failed write, so that other requests in this round do not repeat the attempt.
    fn report_unwritable(&self, run: &str, digest: Digest, error: &StoreError) {
        if let Some(named) = lock(&self.runs).get_mut(run) {
            named.unwritable.insert(digest);
        }
        let RunContext { store, health, stop, .. } = &self.parts;
        if health.is_working(HealthComponent::Store) {
            let state = if disk::is_full(&error.to_string()) { "is full" } else { "failed" };
            let message = format!(
                "the relay's disk {state} ({error}); each worker's download is forwarded until {} is writable again",
                store.folder().display()
            );
            health.report_failure(HealthComponent::Store, &message);
            tokio::spawn(disk::wait_for_free_space(store.folder().to_owned(), health.clone(), stop.clone()));
        }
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
        let stalled = || Status::unavailable(format!("no byte for {} s", STALL.as_secs()));
        let connections = self.link.connections()?;
        let (mut client, frames) = (connections.vectors(), || connections.vector_frames());
        let mut chunks =
            unless_stalled(client.fetch(request), frames).await.ok_or_else(stalled)??.into_inner();
        while let Some(chunk) = unless_stalled(chunks.message(), frames).await.ok_or_else(stalled)?? {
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
