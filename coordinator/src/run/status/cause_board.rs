//! The causes in a run's status. They come from published events only, so a secret cohort stays secret.

use super::alerts::AlertBoard;
use crate::{
    machine::{RoundMachine, RunPhase},
    store::{RunRecord, Store, StoredRunState, event_causes, event_json::note_cause},
};
use causes::{Cause, Code, Note};
use proto::{
    event::RunEvent,
    v1::{RunCauses, RunNote, SiteDecline},
};
use summary::ResultSummary;
use tokio::sync::watch;

/// The most declines that a run's status lists. The event log has all of them.
const LISTED: usize = 50;

/// Publishes the causes of a run's status.
#[derive(Debug)]
pub(crate) struct CauseBoard {
    status: watch::Sender<RunCauses>,
}

impl CauseBoard {
    pub(crate) fn new(store: &Store, record: &RunRecord) -> Self {
        let reason = match &record.state {
            StoredRunState::Failed { reason, cause } => Some(
                (&cause.clone().unwrap_or_else(|| event_causes::failure(store, &record.id, reason))).into(),
            ),
            _ => None,
        };
        let summary = record.has_ended().then(|| crate::store::summaries::read(store, &record.id)).flatten();
        let summary = summary.map_or_default(|(_, summary)| summary.to_json());
        let status = watch::Sender::new(RunCauses { reason, summary, ..RunCauses::default() });
        Self { status }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<RunCauses> {
        self.status.subscribe()
    }

    pub(crate) fn set_summary(&self, summary: &ResultSummary) {
        self.status.send_modify(|status| status.summary = summary.to_json());
    }

    fn set_schema_notes(&self, notes: &[Note]) {
        let note = |note: &Note| RunNote {
            text: note.to_string(),
            cause: note_cause(note).as_ref().map(Into::into),
        };
        self.status.send_modify(|status| status.notes = notes.iter().map(note).collect());
    }

    /// Returns the summary of a run that has ended.
    pub(crate) fn summary(&self) -> Option<ResultSummary> {
        ResultSummary::from_json(&self.status.borrow().summary)
    }

    /// Follows the run's event log.
    pub(crate) fn observe(&self, event: &RunEvent) {
        match event {
            RunEvent::WorkerDeclined { round, worker, reason, detail, cause } => {
                let (worker, reason, cause) =
                    (worker.clone(), reason.clone(), cause.as_ref().map(Into::into));
                self.list(SiteDecline { worker, round: *round, reason, detail: detail.clone(), cause });
            }
            RunEvent::Failed { cause, .. } => {
                self.status.send_modify(|status| status.reason = cause.as_ref().map(Into::into));
            }
            RunEvent::SchemaAgreed { typed_notes, .. } => self.set_schema_notes(typed_notes),
            RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } => {
                self.status.send_modify(|status| status.declines.retain(|decline| decline.worker != *worker));
            }
            RunEvent::Extended { .. } | RunEvent::Resumed { .. } => {
                self.status.send_modify(|status| status.summary.clear());
            }
            _ => {}
        }
    }

    /// Replaces a worker's earlier decline. The oldest one makes room.
    fn list(&self, decline: SiteDecline) {
        self.status.send_modify(|status| {
            status.declines.retain(|earlier| earlier.worker != decline.worker);
            status.declines.drain(..status.declines.len().saturating_sub(LISTED - 1));
            status.declines.push(decline);
        });
    }

    /// Publishes the causes of the current alerts, and that of an active run's wait.
    pub(crate) fn refresh(&self, alerts: &AlertBoard, machine: &RoundMachine) {
        if !matches!(machine.phase(), RunPhase::Ended(_)) {
            let search = machine.model_search().filter(|_| *machine.phase() == RunPhase::Waiting);
            let is_refused =
                search.is_some_and(|search| search.asked().is_none() && search.refusal().is_some());
            let cause = is_refused.then(|| Cause::from(Code::NoInitialWeights));
            self.status.send_modify(|status| status.reason = cause.as_ref().map(Into::into));
        }
        let exclusions = alerts
            .current()
            .iter()
            .filter_map(|alert| Some((alert.worker.clone(), alerts.cause(alert)?.into())));
        self.status.send_modify(|status| status.exclusions = exclusions.collect());
    }
}
