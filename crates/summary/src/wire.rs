//! A site's facts as a worker's message. The counts are repeated in the fields that older machines send and read.

use crate::{Fact, RecordLosses, SiteFacts};
use causes::{LeftOutRows, RowTally};
use proto::v1::{self, RecordReport};

impl SiteFacts {
    /// Returns the message for the run with this id.
    pub fn to_message(&self, run: &str) -> RecordReport {
        let RecordLosses { used, dropped, truncated } = self.records.unwrap_or_default();
        let rows = self.rows.known().and_then(Option::clone).unwrap_or_default();
        let part = |LeftOutRows { code, column, rows }| v1::LeftOutRows { code, column, rows };
        RecordReport {
            run: run.to_owned(),
            used: used.max(rows.used),
            dropped,
            truncated,
            read: rows.read.unwrap_or(0),
            held_out: rows.held_out,
            left_out: rows.left_out.into_iter().map(part).collect(),
            facts: self.to_json(),
        }
    }

    /// Reads a message, which has only counts if the worker or a relay is older.
    pub fn from_message(message: RecordReport) -> Self {
        let RecordReport { used, dropped, truncated, read, held_out, left_out, facts, .. } = message;
        serde_json::from_str(&facts).unwrap_or_else(|_| {
            let part = |v1::LeftOutRows { code, column, rows }| LeftOutRows { code, column, rows };
            let rows = RowTally {
                read: Some(read),
                used,
                held_out,
                left_out: left_out.into_iter().map(part).collect(),
            };
            Self {
                rows: if read > 0 { Fact::Known(Some(rows)) } else { Fact::default() },
                records: (dropped > 0 || truncated > 0).then_some(RecordLosses { used, dropped, truncated }),
                ..Self::default()
            }
        })
    }
}
