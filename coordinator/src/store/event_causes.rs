//! Completes the events and failures that releases before 0.2.0 stored without a cause.
//!
//! The last two of those releases kept causes and notes in further series of the table of events, by sequence number.
//! Earlier ones kept only the sentence.

use super::{
    Store, StoreError, StoredEvent,
    backend::{Query, Writer},
    decode,
    tables::EVENTS,
};
use causes::{Cause, Code, Note, PublicMessage, legacy};
use proto::event::RunEvent;
use serde::de::DeserializeOwned;

/// Returns the name of the series. No run's id contains a slash.
fn series(run: &str) -> String {
    format!("{run}/causes")
}

/// Returns the name of the series for the notes on a schema.
fn notes_series(run: &str) -> String {
    format!("{run}/notes")
}

/// Deletes all causes and notes of a run.
pub(super) fn delete(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    [series(run), notes_series(run)].iter().try_for_each(|series| {
        transaction.delete(EVENTS.id, (series.as_str(), 0).into(), (series.as_str(), u64::MAX).into())
    })
}

/// Returns the last row of a series within `sequences`.
fn last_row<T: DeserializeOwned>(store: &Store, series: &str, sequences: [u64; 2]) -> Option<T> {
    let read = || -> Result<Option<T>, StoreError> {
        let [first, last] = sequences.map(|sequence| (series, sequence));
        store
            .database
            .begin_read()?
            .last(EVENTS, first..=last)?
            .map(|(_, row)| decode("cause", &row))
            .transpose()
    };
    read().inspect_err(|error| tracing::error!(%error, "a cause cannot be read")).ok()?
}

/// Returns the cause in the last row within `sequences`, if that row is about `text`. After a crash, a row can outlive
/// its event.
fn read(store: &Store, run: &str, sequences: [u64; 2], text: &str) -> Option<Cause> {
    let message: PublicMessage = last_row(store, &series(run), sequences)?;
    (message.text == text).then_some(message.cause)
}

/// Returns the cause of a failure that exists only as a sentence.
pub(crate) fn recognise_failure(reason: &str) -> Cause {
    legacy::run_reason(reason).unwrap_or(Code::RunFailed).into()
}

/// Returns the cause of a stored run's failure.
pub(crate) fn failure(store: &Store, run: &str, reason: &str) -> Cause {
    read(store, run, [0, u64::MAX], reason).unwrap_or_else(|| recognise_failure(reason))
}

/// Adds the cause or the typed notes that a stored event lacks.
pub(super) fn complete(store: &Store, run: &str, stored: &mut StoredEvent) {
    let sequences = [stored.sequence; 2];
    let saved = |text: &str| read(store, run, sequences, text);
    match &mut stored.event {
        RunEvent::WorkerDeclined { detail, cause: cause @ None, .. } => {
            *cause = saved(detail).or_else(|| legacy::decline(detail));
        }
        RunEvent::RunRefused { detail, cause: cause @ None, .. } => *cause = legacy::decline(detail),
        RunEvent::Alert { alert, cause: cause @ None } => *cause = saved(&alert.detail),
        RunEvent::Failed { reason, cause: cause @ None } => {
            *cause = Some(saved(reason).unwrap_or_else(|| recognise_failure(reason)));
        }
        RunEvent::SchemaAgreed { notes, typed_notes, .. } if typed_notes.is_empty() => {
            *typed_notes = last_row::<Vec<Note>>(store, &notes_series(run), sequences)
                // After a crash, a row can outlive its event.
                .filter(|saved| Note::render_all(saved) == *notes)
                .unwrap_or_else(|| notes.iter().map(|sentence| legacy::stored_note(sentence)).collect());
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_notes_are_read_from_their_row_only_if_it_matches_the_event() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let notes = [Note::warning(Code::OneKnownClass, "one class").in_columns(["a; b, c"])];
        let agreed = |sequence, sentence: &str| {
            let (sites, classes, notes) = (Vec::new(), Vec::new(), vec![sentence.to_owned()]);
            let event = RunEvent::SchemaAgreed {
                sites,
                columns: 1,
                inputs: 1,
                predicts: "y".into(),
                classes,
                notes,
                typed_notes: Vec::new(),
            };
            let mut stored = StoredEvent { sequence, time_ms: 0, event };
            complete(&store, "r", &mut stored);
            let RunEvent::SchemaAgreed { typed_notes, .. } = stored.event else { panic!("another event") };
            typed_notes
        };
        let row = ((notes_series("r").as_str(), 3).into(), crate::store::encode(&notes));
        store.database.write_unsynced(vec![(EVENTS.id, row)]).unwrap();
        assert_eq!(agreed(3, "warning: one class"), notes);
        for (sequence, sentence) in [(4, "warning: one class"), (3, "warning: other")] {
            assert_eq!(agreed(sequence, sentence), [legacy::stored_note(sentence)]);
        }
    }
}
