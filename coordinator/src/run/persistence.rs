//! Writes a run's record between commits, and retries while the store fails.

use super::{
    RunContext, SharedRun,
    context::{BlockingContext, RETRY_FIRST, RETRY_MAX},
};
use crate::{
    Clock,
    access::audit::AuditNote,
    health::HealthComponent,
    store::{ReleaseOutcome, RunRecord, StoredEvent},
};
use std::sync::Arc;

/// Charges a round to the ledger before it is assigned, because sites that add their own noise are charged even if the
/// round is never committed. The commit does not charge it again. All evaluations are charged with the first round.
/// Returns `None` if the coordinator stops first.
pub(super) async fn charge_open_round(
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
    let evaluations = evaluated.map(|aggregator| super::payment(aggregator, &shared.spec.data.name, 0));
    let write = move || {
        let release = |charge| context.retry(|| context.store.release(&record, &[], None, charge));
        match evaluations.as_ref().map(release) {
            None | Some(Some(ReleaseOutcome::Done { .. })) => release(&charge),
            Some(failed) => failed,
        }
    };
    tokio::task::spawn_blocking(write).await.ok()?
}

/// Writes a record with its events and an optional audit entry. Retries until the store works or the
/// coordinator stops.
pub(super) async fn save(
    parts: &RunContext,
    record: &RunRecord,
    events: &[StoredEvent],
    note: Option<&AuditNote>,
) {
    let mut pause = RETRY_FIRST;
    loop {
        let store = Arc::clone(&parts.store);
        let copy = record.clone();
        let batch = events.to_vec();
        let note = note.cloned();
        let now = Clock::unix_ms();
        let write = move || match note {
            Some(note) => store.save_with_audit(&copy, &batch, note, now),
            None => store.save(&copy, &batch, None),
        };
        let saved = tokio::task::spawn_blocking(write).await;
        let error = match saved {
            Ok(Ok(())) => return parts.health.report_healthy(HealthComponent::Store),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::error!(run = record.id, error, "the store failed; trying again in {pause:?}");
        parts.health.report_failure(HealthComponent::Store, &error);
        tokio::select! {
            biased;
            () = parts.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => pause = (pause * 2).min(RETRY_MAX),
        }
    }
}
