//! The JSON form in which operators receive a run's events.

use super::{Store, StoredEvent, evaluations};
use causes::{Cause, Code, Note};
use proto::event::RunEvent;
use serde_json::json;

/// Returns the cause that operators receive with a note. A plain description has none.
pub(crate) fn note_cause(note: &Note) -> Option<Cause> {
    (!note.is(Code::Remark)).then(|| note.cause())
}

/// Serialises an event for operators. The last event of a run also has its summary.
pub(crate) fn event_json(store: &Store, run: &str, stored: &StoredEvent) -> String {
    if let RunEvent::SchemaAgreed { typed_notes, .. } = &stored.event {
        let mut event = json!(stored.event);
        event.as_object_mut().map(|keys| keys.remove("typed_notes"));
        event["note_causes"] = typed_notes.iter().map(|note| json!(note_cause(note))).collect();
        return event.to_string();
    }
    let summary = stored.event.is_last().then(|| super::summaries::read(store, run)).flatten();
    match summary.filter(|(sequence, _)| *sequence == stored.sequence) {
        Some((_, summary)) => {
            let mut event = json!(stored.event);
            event["summary"] = json!(summary);
            event.to_string()
        }
        None => evaluations::event_json(store, run, &stored.event),
    }
}
