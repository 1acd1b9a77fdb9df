//! The audit log of who did what. An entry is appended in the same transaction as the change that it records.
//! Each entry contains the digest of the previous one, so later changes or deletions can be detected.

use serde::{Deserialize, Serialize};

/// The kinds of action that the audit log records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// The coordinator started.
    Started,
    /// The coordinator shut down cleanly.
    Stopped,
    /// A join token was created.
    TokenCreated,
    /// A machine enrolled, or failed to.
    Enrolled,
    /// A certificate was renewed.
    Renewed,
    /// A subject's certificates were revoked.
    Revoked,
    /// A run was submitted.
    Submitted,
    /// A run was paused.
    Paused,
    /// A run was resumed.
    Resumed,
    /// A run was cancelled.
    Cancelled,
    /// A finished run was extended.
    Extended,
    /// An operator requested that a run be retrained without a worker.
    Forget,
    /// A retrained run finished and replaced the old one.
    Retrained,
    /// A model was exported.
    Exported,
    /// A worker was quarantined.
    Quarantined,
    /// A worker was released from quarantine.
    Released,
    /// A backup was taken.
    BackedUp,
    /// The coordinator is running from a restored copy of its data.
    Restored,
    /// An operator reset a privacy ledger.
    LedgerReset,
    /// A call was denied.
    Denied,
}

/// One entry of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// The caller, such as `operator anna`. `-` is the coordinator itself, and `?` is a caller without a
    /// certificate.
    pub who: String,
    /// Address that the caller connected from; empty for the coordinator itself.
    pub address: String,
    /// The recorded action.
    pub action: Action,
    /// The certificate subject, run or file that the action concerns.
    pub subject: String,
    /// `ok`, or the reason for the failure.
    pub outcome: String,
    /// The hexadecimal digest of the previous entry. Empty in the first entry.
    pub previous: String,
}

/// An audit entry that has not been timestamped and appended yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// Caller, named as in [`Entry::who`].
    pub who: String,
    /// Address that the caller connected from; empty for the coordinator itself.
    pub address: String,
    /// The recorded action.
    pub action: Action,
    /// The certificate subject, run or file that the action concerns.
    pub subject: String,
    /// `ok`, or the reason for the failure.
    pub outcome: String,
}

impl Note {
    /// Creates a note for an action that the coordinator took itself.
    pub fn own(action: Action, subject: impl Into<String>) -> Self {
        Self {
            who: "-".into(),
            address: String::new(),
            action,
            subject: subject.into(),
            outcome: "ok".into(),
        }
    }

    /// Replaces the outcome.
    #[must_use]
    pub fn with_outcome(self, outcome: impl Into<String>) -> Self {
        Self { outcome: outcome.into(), ..self }
    }

    /// Converts the note to the entry that follows the one with digest `previous`.
    pub(crate) fn entry(self, time_ms: u64, previous: String) -> Entry {
        let Self { who, address, action, subject, outcome } = self;
        Entry { time_ms, who, address, action, subject, outcome, previous }
    }
}

/// Returns the digest of an entry, which the next entry contains.
pub fn digest(body: &str) -> String {
    blake3::hash(body.as_bytes()).to_string()
}
