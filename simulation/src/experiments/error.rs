//! The error type of this crate.

use std::fmt;

/// Category of a failure. The command line maps each category to an exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The work ran and did not succeed.
    Failed,
    /// An option or a run file is invalid.
    Usage,
    /// A file is damaged.
    Data,
    /// A file, device or program does not exist.
    NotFound,
    /// An unexpected error, usually a bug.
    Internal,
    /// An output file or folder cannot be written.
    Create,
    /// The time limit was reached. The work can be resumed.
    Unfinished,
    /// A signal stopped the work.
    Interrupted,
}

/// Failure of a sweep, comparison, audit, release or algorithm check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ExperimentError {
    /// Category of the failure.
    pub kind: FailureKind,
    /// Explanation for the user.
    pub message: String,
}

impl ExperimentError {
    pub(crate) fn new(kind: FailureKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(FailureKind::Usage, message)
    }

    pub(crate) fn internal(message: impl fmt::Display) -> Self {
        Self::new(FailureKind::Internal, message)
    }
}
