//! Fatal worker errors.
//!
//! The worker survives all other failures, such as a lost connection, a rejected update or unreadable data,
//! and reports them to the coordinator.

use crate::config::ConfigError;
use std::path::PathBuf;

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
    Ledger(#[from] crate::ledger::LedgerError),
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
    /// A peer cannot train, or its training failed.
    #[error("{0}")]
    Training(String),
    /// A worker task panicked, which is a bug.
    #[error("internal error, please report it: {0}")]
    Internal(String),
}
