//! An event of a run's log, as it is printed.

use causes::{Cause, Code};
use proto::{event::RunEvent, v1};
use serde_json::Value;

/// Returns whether the reason of a failure names the next command, so that no general advice follows.
pub(crate) fn names_next_command(cause: Option<&Cause>) -> bool {
    use Code::{AllRoundsVoid, FileLost, NoInitialWeights, NoScores, RunNotLoaded, RunRefused};
    matches!(
        cause.and_then(Cause::code),
        Some(AllRoundsVoid | FileLost | NoInitialWeights | NoScores | RunNotLoaded | RunRefused)
    )
}

/// One event of a run's log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LoggedEvent {
    /// Position in the log.
    pub(crate) sequence: u64,
    /// Time of the event in Unix milliseconds.
    pub(crate) time_ms: u64,
    /// The event's raw JSON.
    pub(crate) body: Value,
    /// The parsed event, if this version knows its kind.
    pub(crate) event: Option<RunEvent>,
}

impl LoggedEvent {
    /// Parses an event from the wire. The body of an unknown kind is kept as raw JSON.
    pub(crate) fn new(event: &v1::Event) -> Self {
        let body = serde_json::from_str(&event.body).unwrap_or_else(|_| Value::from(event.body.as_str()));
        Self {
            sequence: event.sequence,
            time_ms: event.time_ms,
            event: serde_json::from_value(body.clone()).ok(),
            body,
        }
    }

    /// Returns the cause of a `failed` event.
    pub(crate) fn failure_cause(&self) -> Option<Cause> {
        let Some(RunEvent::Failed { cause, .. }) = &self.event else { return None };
        cause.clone()
    }

    /// Returns one JSON object with `sequence`, `time_ms` and the event's fields.
    pub(crate) fn json(&self) -> Value {
        let mut all = match &self.body {
            Value::Object(map) => map.clone(),
            other => serde_json::Map::from_iter([("body".to_owned(), other.clone())]),
        };
        all.insert("sequence".into(), self.sequence.into());
        all.insert("time_ms".into(), self.time_ms.into());
        Value::Object(all)
    }
}
