//! The causes of a run's events, which operators receive as the key `cause` of an event.
//!
//! The released event types cannot gain a field, so a cause is a row of its own, with the event's sequence number. The rows
//! are a second series in the table of events, because released versions refuse to migrate a store with an unknown table.

use super::{
    Store, StoreError, StoredEvent,
    backend::{Query, Writer},
    decode, encode, evaluations,
    tables::EVENTS,
};
use causes::{Cause, PublicMessage, legacy};
use proto::event::RunEvent;
use serde_json::json;

/// Returns the name of the series. No run's id contains a slash.
fn series(run: &str) -> String {
    format!("{run}/causes")
}

/// Writes the sentence and the cause of the event with this sequence number. They become durable with the next commit.
pub(crate) fn save(
    store: &Store,
    run: &str,
    sequence: u64,
    message: &PublicMessage,
) -> Result<(), StoreError> {
    store
        .database
        .write_unsynced(vec![(EVENTS.id, ((series(run).as_str(), sequence).into(), encode(message)))])
}

/// Deletes all causes of a run.
pub(super) fn delete(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    let series = series(run);
    transaction.delete(EVENTS.id, (series.as_str(), 0).into(), (series.as_str(), u64::MAX).into())
}

/// Returns the cause in the last row within `sequences`, if that row is about `text`. After a crash, a row can outlive
/// its event.
fn read(store: &Store, run: &str, sequences: [u64; 2], text: &str) -> Option<Cause> {
    let series = series(run);
    let read = || -> Result<Option<PublicMessage>, StoreError> {
        let [first, last] = sequences.map(|sequence| (series.as_str(), sequence));
        store
            .database
            .begin_read()?
            .last(EVENTS, first..=last)?
            .map(|(_, row)| decode("cause", &row))
            .transpose()
    };
    let message = read().inspect_err(|error| tracing::error!(%error, "a cause cannot be read")).ok()??;
    (message.text == text).then_some(message.cause)
}

/// Returns the cause of a stored run's failure.
pub(crate) fn failure(store: &Store, run: &str, reason: &str) -> Cause {
    read(store, run, [0, u64::MAX], reason).unwrap_or_else(|| recognise_failure(reason))
}

/// Returns the cause of a failure that exists only as a sentence.
pub(crate) fn recognise_failure(reason: &str) -> Cause {
    legacy::run_reason(reason).unwrap_or(causes::Code::RunFailed).into()
}

/// Returns the cause that was stored with a worker's decline.
pub(crate) fn decline(store: &Store, run: &str, stored: &StoredEvent) -> Option<Cause> {
    let RunEvent::WorkerDeclined { detail, .. } = &stored.event else { return None };
    read(store, run, [stored.sequence; 2], detail)
}

/// Serialises an event for operators, with its causes. The last event of a run also has its summary.
pub(crate) fn event_json(store: &Store, run: &str, stored: &StoredEvent) -> String {
    let saved = |text: &str| read(store, run, [stored.sequence; 2], text);
    let addition = match &stored.event {
        RunEvent::WorkerDeclined { detail, .. } => {
            saved(detail).or_else(|| legacy::decline(detail)).map(|cause| ("cause", json!(cause)))
        }
        RunEvent::RunRefused { detail, .. } => legacy::decline(detail).map(|cause| ("cause", json!(cause))),
        RunEvent::Alert { alert } => saved(&alert.detail).map(|cause| ("cause", json!(cause))),
        RunEvent::Failed { reason } => {
            Some(("cause", json!(saved(reason).unwrap_or_else(|| recognise_failure(reason)))))
        }
        RunEvent::SchemaAgreed { notes, .. } => {
            let causes: Vec<_> = notes.iter().map(|note| legacy::note(note).map(Cause::from)).collect();
            Some(("note_causes", json!(causes)))
        }
        _ => None,
    };
    let summary = stored.event.is_last().then(|| super::summaries::read(store, run)).flatten();
    let summary = summary
        .filter(|(sequence, _)| *sequence == stored.sequence)
        .map(|(_, summary)| ("summary", json!(summary)));
    if addition.is_none() && summary.is_none() {
        return evaluations::event_json(store, run, &stored.event);
    }
    let mut event = json!(stored.event);
    for (key, value) in addition.into_iter().chain(summary) {
        event[key] = value;
    }
    event.to_string()
}
