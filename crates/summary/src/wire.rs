//! A site's facts as a worker's message.

use crate::SiteFacts;
use proto::v1::RecordReport;

impl SiteFacts {
    /// Returns the message for the run with this id.
    pub fn to_message(&self, run: &str) -> RecordReport {
        RecordReport { run: run.to_owned(), facts: self.to_json() }
    }

    /// Reads a message. If it is malformed, every fact is unknown.
    pub fn from_message(message: &RecordReport) -> Self {
        serde_json::from_str(&message.facts).unwrap_or_default()
    }
}
