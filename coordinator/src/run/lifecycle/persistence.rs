//! Writes a run's record between commits, and retries while the store fails.

use crate::{
    aggregation::shared_run::SharedRun,
    run::{
        RunContext,
        context::{BlockingContext, RETRY_FIRST, RETRY_MAX},
    },
    store::{ReleaseOutcome, RunRecord, StoreError, StoredEvent, audit::AuditNote, audited},
    system::{disk, health::HealthComponent},
};
use std::{sync::Arc, time::Duration};

/// Charges a round to the ledger before it is assigned, because sites that add their own noise are charged even if the
/// round is never committed. The commit does not charge it again. All evaluations are charged with the first round.
/// Returns `None` if the coordinator stops first.
pub(crate) async fn charge_open_round(
    parts: &RunContext,
    shared: &Arc<SharedRun>,
    record: &RunRecord,
    round: u64,
) -> Option<ReleaseOutcome> {
    let charge = shared.privacy.payment(&shared.spec.data.name, round, false)?;
    let (context, record) = (BlockingContext::new(parts, shared), Box::new(record.clone()));
    let evaluated = shared
        .privacy
        .mechanism()
        .filter(|aggregator| round == 0 && aggregator.plan().evaluations().is_some());
    let evaluations = evaluated
        .map(|aggregator| crate::aggregation::privacy_policy::payment(aggregator, &shared.spec.data.name, 0));
    let write = move || {
        let release = |charge| context.retry(|| context.store.release(&record, &[], None, charge));
        match evaluations.as_ref().map(release) {
            None | Some(Some(ReleaseOutcome::Done { .. })) => release(&charge),
            Some(failed) => failed,
        }
    };
    tokio::task::spawn_blocking(write).await.ok()?
}

/// Writes a record with its events and an optional audit entry. Returns false if the coordinator stops first.
pub(crate) async fn save(
    parts: &RunContext,
    shared: &SharedRun,
    record: &RunRecord,
    events: Vec<StoredEvent>,
    note: Option<AuditNote>,
) -> bool {
    if record.is_placeholder() {
        return false;
    }
    let (store, record) = (Arc::clone(&parts.store), record.clone());
    write_durably(parts, shared, move || audited::save_audited(&store, &record, &events, note.clone())).await
}

/// Repeats a write on a blocking thread until it succeeds. Returns false if the coordinator stops first.
pub(crate) async fn write_durably(
    parts: &RunContext,
    shared: &SharedRun,
    write: impl Fn() -> Result<(), StoreError> + Send + Sync + 'static,
) -> bool {
    let write = Arc::new(write);
    let mut backoff = StoreBackoff::new(parts, shared);
    loop {
        let write = Arc::clone(&write);
        let error = match tokio::task::spawn_blocking(move || write()).await {
            Ok(Ok(())) => {
                parts.health.report_healthy(HealthComponent::Store);
                return true;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        if !backoff.wait(&error).await {
            return false;
        }
    }
}

/// Repeats a step while it fails for lack of disk space. Returns `None` after a shutdown or a cancellation.
pub(crate) async fn retry_on_full_disk<T, E: ToString, F: Future<Output = Result<T, E>>>(
    parts: &RunContext,
    shared: &SharedRun,
    step: impl Fn() -> F,
) -> Option<Result<T, E>> {
    let mut backoff = StoreBackoff::new(parts, shared);
    loop {
        let error = match step().await {
            Err(error) if disk::is_full(&error.to_string()) => error.to_string(),
            result => return Some(result),
        };
        if !shared.store_wait.cancellation.run_until_cancelled(backoff.wait(&error)).await? {
            return None;
        }
    }
}

/// The delays between attempts. From the first failure until this is dropped, the run is shown as waiting.
struct StoreBackoff<'a> {
    parts: &'a RunContext,
    shared: &'a SharedRun,
    pause: Option<Duration>,
}

impl<'a> StoreBackoff<'a> {
    fn new(parts: &'a RunContext, shared: &'a SharedRun) -> Self {
        Self { parts, shared, pause: None }
    }

    /// Reports a failure and waits. Returns false if the coordinator stops.
    async fn wait(&mut self, error: &str) -> bool {
        let pause = self.pause.map_or(RETRY_FIRST, |pause| (pause * 2).min(RETRY_MAX));
        self.pause = Some(pause);
        tracing::error!(run = self.shared.id, error, "the store failed; trying again in {pause:?}");
        self.parts.health.report_failure(HealthComponent::Store, error);
        self.shared.store_wait.begin(error);
        self.parts.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some()
    }
}

impl Drop for StoreBackoff<'_> {
    fn drop(&mut self) {
        if self.pause.is_some() {
            self.shared.store_wait.end();
        }
    }
}
