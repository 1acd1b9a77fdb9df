//! Ends a run: stores its state and its summary, logs its last event and notifies its workers.

use super::final_model;
use crate::{
    aggregation::privacy_policy::forget_secrets,
    machine::RunOutcome,
    run::{
        RunActor,
        status::{missing_metrics::require_scores, result_summary::EndedRun},
    },
    store::{RunRecord, SHARED_REPORT, StoredRunState, store_shared_report, summaries},
};
use algorithms::MODEL;
use causes::PublicMessage;
use proto::{
    event::{BestRound, RunEvent},
    v1::{Abandon, AbandonReason, coordinator_message::Body},
};
use std::sync::Arc;

pub(in crate::run) async fn finish(actor: &mut RunActor, end: RunOutcome) {
    // No alert is logged after the run's last event.
    actor.refresh_alerts();
    let end = require_scores(end, &actor.record, &actor.parts.store, actor.alerts.federated.last());
    let RunEnding { state, event, reason } = RunEnding::new(end, &actor.record, actor.machine.best());
    actor.release_memory();
    forget_secrets(&mut actor.record);
    actor.record.end_secure_run();
    actor.record.state = state;
    // The last round's score may have arrived since the record was written.
    actor.record.update_selection(actor.machine.selection());
    summarise(actor).await;
    actor.publish(event.clone());
    actor.persist().await;
    if let Some(event) = actor.shared.privacy.redact_event(event) {
        crate::run::status::hook::notify(actor, &event);
    }
    let (run, round, summary) = (actor.shared.id.clone(), actor.record.round, actor.causes.summary());
    let mut offered = actor.approvals.reset(&actor.record);
    offered.extend(actor.confirmations.reset());
    for worker in &(actor.machine.members() | &offered) {
        final_model::announce(&actor.parts.fleet, &actor.record, worker, summary.as_ref());
        actor.send(worker, Body::Abandon(Abandon { run: run.clone(), round, reason: reason.into() }));
    }
    actor.find_busy_workers();
}

/// Repeats the end of a finished run for a worker that has missed its final model.
pub(in crate::run) async fn announce_again(actor: &mut RunActor, worker: &str) {
    add_shared_report(actor).await;
    if final_model::announce(&actor.parts.fleet, &actor.record, worker, actor.causes.summary().as_ref()) {
        let (run, round) = (actor.record.id.clone(), actor.record.round);
        actor.send(worker, Body::Abandon(Abandon { run, round, reason: AbandonReason::Finished.into() }));
    }
}

/// Adds the sites' copy of a shared report, if the analysis ended under a release that stored none.
async fn add_shared_report(actor: &mut RunActor) {
    let record = &actor.record;
    let lacks_copy = spec::project::shares_result(&record.spec)
        && record.analysis.as_ref().is_some_and(|progress| progress.is_complete)
        && !record.vectors.contains_key(SHARED_REPORT);
    let Some(&report) = record.vectors.get(MODEL).filter(|_| lacks_copy) else { return };
    let store = Arc::clone(&actor.parts.store);
    let write = move || store_shared_report(store.blobs(), report).map_err(|error| error.to_string());
    match tokio::task::spawn_blocking(write).await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok((digest, length)) => {
            actor.record.vectors.insert(SHARED_REPORT.to_owned(), digest);
            actor.record.lengths.insert(SHARED_REPORT.to_owned(), length);
            actor.parts.fleet.retain_vector(&actor.shared.id, digest);
        }
        Err(error) => tracing::error!(run = actor.record.id, error, "the report cannot be shared"),
    }
}

/// Stores and publishes the summary that belongs to the next event.
async fn summarise(actor: &mut RunActor) {
    actor.invitations.read(&actor.parts, &actor.shared);
    let (run, fleet, store) = (Arc::clone(&actor.shared), &actor.parts.fleet, Arc::clone(&actor.parts.store));
    actor.log.write(&run.id, &store, &actor.parts.health);
    let with_connection = |site: String| {
        let is_connected = fleet.session_number(&site).is_some();
        (site, is_connected)
    };
    let ended = EndedRun {
        record: RunRecord { members: actor.machine.members().clone(), ..actor.record.clone() },
        expected: crate::run::joining::expected_sites::expected_sites(actor)
            .into_iter()
            .chain(actor.machine.members().clone())
            .map(with_connection)
            .collect(),
        ineligible: actor.display.ineligible().clone(),
        invited: actor.invitations.sites().clone(),
        quarantined: actor.machine.quarantined().cloned().collect(),
        alerts: actor.alerts.current().to_vec(),
    };
    let sequence = actor.log.next_sequence();
    let summary = tokio::task::spawn_blocking(move || {
        let summary = ended.summarise(&store);
        if let Err(error) = summaries::save(&store, &run.id, sequence, &summary) {
            tracing::error!(%error, "the run's summary cannot be written");
        }
        summary
    });
    match summary.await {
        Ok(summary) => actor.causes.set_summary(&summary),
        Err(error) => tracing::error!(%error, "the run's summary cannot be computed"),
    }
}

/// The stored state, log event and worker message for a run that has ended.
#[derive(Debug)]
pub(crate) struct RunEnding {
    /// The state to store in the run record.
    pub(crate) state: StoredRunState,
    /// The event to log.
    pub(crate) event: RunEvent,
    /// The reason that is sent to workers.
    pub(crate) reason: AbandonReason,
}

impl RunEnding {
    /// Describes a run that ends after the last round in `record`.
    pub(crate) fn new(end: RunOutcome, record: &RunRecord, best: Option<BestRound>) -> Self {
        // Computed lazily, because a cancelled or failed run may have no model.
        let model_digest = || record.vectors[MODEL];
        let rounds = record.round;
        let finished = |reason: Option<String>| Self {
            state: StoredRunState::Finished { reason: reason.clone() },
            event: RunEvent::Finished { rounds, model_digest: model_digest(), reason, best },
            reason: AbandonReason::Finished,
        };
        match end {
            RunOutcome::Finished => finished(None),
            RunOutcome::Stopped(reason) => finished(Some(reason)),
            RunOutcome::Cancelled => Self {
                state: StoredRunState::Cancelled {},
                event: RunEvent::Cancelled {},
                reason: AbandonReason::Cancelled,
            },
            RunOutcome::Exhausted(reason) => Self {
                state: StoredRunState::Exhausted { reason: reason.clone() },
                event: RunEvent::Exhausted { rounds, reason, model_digest: model_digest() },
                reason: AbandonReason::Finished,
            },
            RunOutcome::Failed(PublicMessage { text: reason, cause }) => Self {
                state: StoredRunState::Failed { reason: reason.clone(), cause: Some(cause.clone()) },
                event: RunEvent::Failed { reason, cause: Some(cause) },
                reason: AbandonReason::Failed,
            },
        }
    }
}
