//! The parts of a coordinator that all runs and services share, and the retry loops for a failing disk.

use crate::{
    Clock, ModelHost,
    access::AccessControl,
    aggregation::{aggregator::AggregationContext, combine::SPOOL_DIR, shared_run::SharedRun, streaming},
    fleet::Fleet,
    store::{RunRecord, Store, StoreError, reconciler::LedgerReconciler},
    system::health::{Health, HealthComponent},
};
use algorithms::Vector;
use proto::digest::Digest;
use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The first delay before a failed store operation is retried. It doubles after each failure.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(500);
/// The longest delay between retries of a store operation.
pub(super) const RETRY_MAX: Duration = Duration::from_secs(10);
/// The fixed delay between attempts to write an update.
const RETRY_WRITE: Duration = Duration::from_secs(1);
/// The interval at which a waiting thread checks whether it should give up.
const GIVE_UP_CHECK: Duration = Duration::from_millis(100);

/// Parts of the coordinator that every run's task shares with the services.
#[derive(Clone)]
pub(crate) struct RunContext {
    pub(crate) store: Arc<Store>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) host: Arc<dyn ModelHost>,
    pub(crate) health: Health,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) reconciler: Arc<LedgerReconciler>,
    pub(crate) clock: Clock,
    pub(crate) stop: CancellationToken,
    pub(crate) config: Arc<crate::Config>,
}

/// The handles that aggregation and commits need on a blocking thread.
#[derive(Debug)]
pub(crate) struct BlockingContext {
    pub(crate) shared: Arc<SharedRun>,
    pub(crate) store: Arc<Store>,
    pub(crate) health: Health,
    pub(crate) stop: CancellationToken,
    /// The directory for spool files.
    pub(crate) spool_folder: PathBuf,
}

impl BlockingContext {
    pub(super) fn new(parts: &RunContext, shared: &Arc<SharedRun>) -> Self {
        Self {
            shared: Arc::clone(shared),
            store: Arc::clone(&parts.store),
            health: parts.health.clone(),
            stop: parts.stop.clone(),
            spool_folder: parts.config.data_dir.join(SPOOL_DIR),
        }
    }

    /// Retries a store operation with exponential backoff. Returns `None` after a shutdown or a cancellation.
    pub(super) fn retry<T>(&self, step: impl FnMut() -> Result<T, StoreError>) -> Option<T> {
        self.retry_with("the store failed", RETRY_FIRST, RETRY_MAX, step)
    }

    /// Retries writing an update at a fixed interval. Returns `None` after a shutdown or a cancellation.
    pub(super) fn retry_write<T, E: Display>(&self, step: impl FnMut() -> Result<T, E>) -> Option<T> {
        self.retry_with("cannot store an update", RETRY_WRITE, RETRY_WRITE, step)
    }

    fn retry_with<T, E: Display>(
        &self,
        problem: &str,
        mut pause: Duration,
        longest: Duration,
        mut step: impl FnMut() -> Result<T, E>,
    ) -> Option<T> {
        let wait = &self.shared.store_wait;
        let mut has_waited = false;
        loop {
            match step() {
                Ok(value) => {
                    if has_waited {
                        wait.end();
                    }
                    self.health.report_healthy(HealthComponent::Store);
                    return Some(value);
                }
                Err(error) => {
                    tracing::error!(run = self.shared.id, %error, "{problem}; trying again in {pause:?}");
                    self.health.report_failure(HealthComponent::Store, &error.to_string());
                    wait.begin(&error.to_string());
                    has_waited = true;
                }
            }
            for _ in 0..pause.as_millis() / GIVE_UP_CHECK.as_millis() {
                std::thread::sleep(GIVE_UP_CHECK);
                if self.stop.is_cancelled() || wait.cancellation.is_cancelled() {
                    wait.end();
                    return None;
                }
            }
            pause = (pause * 2).min(longest);
        }
    }
}

impl AggregationContext for BlockingContext {
    fn run(&self) -> &SharedRun {
        &self.shared
    }

    fn spool_folder(&self) -> &Path {
        &self.spool_folder
    }

    fn access_spool<T>(&self, step: impl FnMut() -> std::io::Result<T>) -> Option<T> {
        self.retry_with("cannot store or read an update", RETRY_WRITE, RETRY_WRITE, step)
    }

    fn write_vector(&self, vector: &Vector) -> Option<Digest> {
        self.retry_write(|| self.store.blobs().put(vector))
    }

    fn read_vector(&self, digest: Digest) -> Option<Vector> {
        self.retry(|| self.store.blobs().get(digest, || self.shared.buffers.take(self.shared.length)))
    }

    fn can_stream(&self, record: &RunRecord) -> bool {
        streaming::can_stream(record)
    }
}
