//! Fatal worker errors.
//!
//! The worker survives all other failures, such as a lost connection, a rejected update or unreadable data,
//! and reports them to the coordinator.

use crate::config::ConfigError;
use privacy::JournalError;
use std::{io, path::PathBuf};

/// An error that stops the worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The state directory cannot be used.
    #[error("state directory {}: {problem}", path.display())]
    StateDir {
        /// Path of the directory.
        path: PathBuf,
        /// The problem and how to fix it.
        problem: String,
    },
    /// Another process has locked the state directory.
    #[error(
        "state directory {}: another worker uses it, or another peer; stop that process, or give each its own \
         `state_dir`",
        path.display()
    )]
    StateDirInUse {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A privacy ledger cannot be used.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// The keys or settings for secure aggregation cannot be used.
    #[error(transparent)]
    Secure(#[from] crate::secure::SecureAggregationError),
    /// The worker's certificate is missing or cannot be used.
    #[error("identity {}: {detail}", file.display())]
    Identity {
        /// Path of the identity file.
        file: PathBuf,
        /// The problem and how to fix it.
        detail: String,
    },
    /// The coordinator and the worker are incompatible, so retrying would not help.
    #[error("the coordinator at {coordinator} refuses this machine: {detail}")]
    Refused {
        /// Address of the coordinator.
        coordinator: String,
        /// The coordinator's explanation.
        detail: String,
    },
    /// The coordinator rejected the join token or the worker's name.
    #[error("the coordinator at {coordinator} does not let this machine join: {detail}")]
    Denied {
        /// Address of the coordinator.
        coordinator: String,
        /// The coordinator's explanation.
        detail: String,
    },
    /// A custom model cannot be started or used.
    #[error("{0}")]
    Model(String),
    /// A peer's run file is invalid or cannot be run.
    #[error("run file: {0}")]
    Run(String),
    /// A key of a peer's run file is invalid.
    #[error("run file: {0}")]
    RunKey(spec::SpecError),
    /// A peer cannot train, its training failed, or the process can no longer use its GPU.
    #[error("{0}")]
    Training(String),
    /// A worker task panicked, which is a bug.
    #[error("internal error, please report it: {0}")]
    Internal(String),
}

impl WorkerError {
    /// Returns the key of the run file that the error is about.
    pub fn key(&self) -> Option<&str> {
        if let Self::RunKey(error) = self { Some(&error.key) } else { None }
    }
}

/// Error in reading or charging a privacy ledger.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// An I/O operation failed.
    #[error("privacy ledger {}: {error}", path.display())]
    Io {
        /// Path of the ledger file.
        path: PathBuf,
        /// Underlying error.
        error: io::Error,
    },
    /// The ledger file is corrupt or was edited.
    #[error(
        "privacy ledger {} is damaged: {error}; restore the file from a backup that was made after the last \
         private round, because it is the only record of what was released",
        path.display()
    )]
    Damaged {
        /// Path of the ledger file.
        path: PathBuf,
        /// Problem with the file.
        error: JournalError,
    },
    /// A file is empty, truncated or missing, as after a failed copy.
    #[error(
        "privacy ledger {} {problem}; restore only `ledger/` and `ledger-entries.json` from a backup that was made \
         after the last private round. Without one, the budget that was spent is unknown: to continue anyway, {fallback}",
        path.display()
    )]
    Incomplete {
        /// Path of the file.
        path: PathBuf,
        /// What is missing.
        problem: String,
        /// What the owner can do without a backup.
        fallback: String,
    },
    /// The ledger cannot accept the release, usually because it would exceed the budget.
    #[error("{0}")]
    Refused(String),
}

impl LedgerError {
    pub fn refused(reason: impl std::fmt::Display) -> Self {
        Self::Refused(reason.to_string())
    }
}

/// Formats an error with its causes, because the outermost message is often just "transport error".
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    let append =
        |text: String, cause: String| if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    causes.map(ToString::to_string).fold(error.to_string(), append)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_that_the_message_already_contains_is_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot connect: {0}")]
        struct Outer(#[source] std::io::Error);

        assert_eq!(format_error_chain(&Outer(std::io::Error::other("refused"))), "cannot connect: refused");
    }
}
