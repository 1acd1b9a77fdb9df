//! The causes in a run's status.
//!
//! The events of the round machine are released types that hold only sentences. A cause therefore waits here until the
//! machine publishes its event. Only published events reach the status, so a secret cohort stays secret.

use super::alerts::AlertBoard;
use crate::{
    machine::Event,
    store::{RunRecord, Store, StoredRunState, event_causes},
};
use causes::{Cause, Note, PublicMessage};
use proto::{
    cause::decline_cause,
    event::RunEvent,
    v1::{DeclineReason, RunCauses, RunNote, SiteDecline},
};
use std::collections::BTreeMap;
use summary::ResultSummary;
use tokio::sync::watch;

/// The most declines that a run's status lists. The event log has all of them.
const LISTED: usize = 50;

/// Joins causes to a run's events, and publishes those of its status.
#[derive(Debug)]
pub(crate) struct CauseBoard {
    /// The latest decline that each worker has sent.
    received: BTreeMap<String, PublicMessage>,
    /// The last failure that was sent to the machine.
    failure: Option<PublicMessage>,
    status: watch::Sender<RunCauses>,
}

impl CauseBoard {
    pub(crate) fn new(store: &Store, record: &RunRecord) -> Self {
        let reason = match &record.state {
            StoredRunState::Failed { reason } => {
                Some((&event_causes::failure(store, &record.id, reason)).into())
            }
            _ => None,
        };
        let summary = record.has_ended().then(|| crate::store::summaries::read(store, &record.id)).flatten();
        let summary = summary.map_or_default(|(_, summary)| summary.to_json());
        let status = watch::Sender::new(RunCauses { reason, summary, ..RunCauses::default() });
        Self { received: BTreeMap::new(), failure: None, status }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<RunCauses> {
        self.status.subscribe()
    }

    pub(crate) fn set_summary(&self, summary: &ResultSummary) {
        self.status.send_modify(|status| status.summary = summary.to_json());
    }

    pub(crate) fn set_schema_notes(&self, notes: &[Note]) {
        let note = |note: &Note| RunNote {
            text: note.to_string(),
            cause: event_causes::note_cause(note).as_ref().map(Into::into),
        };
        self.status.send_modify(|status| status.notes = notes.iter().map(note).collect());
    }

    /// Returns the summary of a run that has ended.
    pub(crate) fn summary(&self) -> Option<ResultSummary> {
        ResultSummary::from_json(&self.status.borrow().summary)
    }

    /// Keeps the cause of a worker's decline, before the machine handles it.
    pub(crate) fn receive(&mut self, event: &Event, cause: Cause) {
        if let Event::Declined { worker, detail, .. } | Event::Objects { worker, detail, .. } = event {
            self.received.insert(worker.clone(), PublicMessage { text: detail.clone(), cause });
        }
    }

    fn received(&self, worker: &str, detail: &str) -> Option<Cause> {
        self.received
            .get(worker)
            .filter(|message| message.text == detail)
            .map(|message| message.cause.clone())
    }

    /// Returns the cause of a decline.
    pub(crate) fn decline(&self, worker: &str, reason: DeclineReason, detail: &str) -> Cause {
        self.received(worker, detail).unwrap_or_else(|| decline_cause(reason, detail, None))
    }

    /// Returns the event that fails the run, and keeps its cause.
    pub(crate) fn failure(&mut self, message: PublicMessage) -> Event {
        Event::Failed { reason: self.failure.insert(message).text.clone() }
    }

    /// Follows the run's event log. Returns the event's sentence and cause, if it has one.
    pub(crate) fn observe(&mut self, event: &RunEvent, alerts: &AlertBoard) -> Option<PublicMessage> {
        let message = |text: &String, cause: Cause| PublicMessage { text: text.clone(), cause };
        match event {
            RunEvent::WorkerDeclined { round, worker, reason, detail } => {
                let cause = self.received(worker, detail).or_else(|| event_causes::recognise_decline(detail));
                let (worker, reason) = (worker.clone(), reason.clone());
                let sent = cause.as_ref().map(Into::into);
                self.list(SiteDecline { worker, round: *round, reason, detail: detail.clone(), cause: sent });
                return Some(message(detail, cause?));
            }
            RunEvent::Alert { alert } => return Some(message(&alert.detail, alerts.cause(alert)?.clone())),
            RunEvent::Failed { reason } => {
                let known = self.failure.take().filter(|failure| failure.text == *reason);
                let failure =
                    known.unwrap_or_else(|| message(reason, event_causes::recognise_failure(reason)));
                self.status.send_modify(|status| status.reason = Some((&failure.cause).into()));
                return Some(failure);
            }
            RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } => {
                self.status.send_modify(|status| status.declines.retain(|decline| decline.worker != *worker));
            }
            RunEvent::Extended { .. } | RunEvent::Resumed { .. } => {
                self.status.send_modify(|status| status.summary.clear());
            }
            _ => {}
        }
        None
    }

    /// Replaces a worker's earlier decline. The oldest one makes room.
    fn list(&self, decline: SiteDecline) {
        self.status.send_modify(|status| {
            status.declines.retain(|earlier| earlier.worker != decline.worker);
            status.declines.drain(..status.declines.len().saturating_sub(LISTED - 1));
            status.declines.push(decline);
        });
    }

    /// Publishes the causes of the current alerts.
    pub(crate) fn refresh(&self, alerts: &AlertBoard) {
        let exclusions = alerts
            .current()
            .iter()
            .filter_map(|alert| Some((alert.worker.clone(), alerts.cause(alert)?.into())));
        self.status.send_modify(|status| status.exclusions = exclusions.collect());
    }
}
