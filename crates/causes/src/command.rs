//! The failure of a command, with its exit code. The crates that do a command's work return it too.

use crate::Cause;
use std::{fmt, process::ExitCode};

/// The exit code of a failed command. Values follow sysexits.h where it defines one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCode {
    /// The operation failed.
    Failed = 1,
    /// The run's privacy budget is exhausted.
    Exhausted = 3,
    /// The result has warnings, and `--strict` was given.
    Warnings = 4,
    /// Invalid arguments, configuration or run file (`EX_USAGE`).
    Usage = 64,
    /// Damaged data (`EX_DATAERR`).
    Data = 65,
    /// No such file, run or worker (`EX_NOINPUT`).
    NotFound = 66,
    /// The coordinator is unreachable, or an address cannot be bound (`EX_UNAVAILABLE`).
    Unavailable = 69,
    /// An internal error or an unclean shutdown (`EX_SOFTWARE`).
    Internal = 70,
    /// An output file cannot be created (`EX_CANTCREAT`).
    Create = 73,
    /// The time limit was reached. Repeating the command resumes the work (`EX_TEMPFAIL`).
    Unfinished = 75,
    /// Permission denied (`EX_NOPERM`).
    Denied = 77,
    /// Interrupted. Shells use this code for SIGINT.
    Interrupted = 130,
    /// Standard output was closed. Shells use this code for SIGPIPE.
    ClosedPipe = 141,
}

impl From<FailureCode> for ExitCode {
    fn from(code: FailureCode) -> Self {
        Self::from(code as u8)
    }
}

/// The error message and exit code of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError {
    /// The exit code.
    pub code: FailureCode,
    /// The error message. Empty if nothing should be printed, for example after a broken pipe.
    pub message: String,
    /// The typed form of the message, for JSON output.
    pub cause: Option<Cause>,
    /// The dotted key of the run file that the error is about.
    pub key: Option<String>,
}

impl CommandError {
    /// Creates an error without a typed cause.
    pub fn new(code: FailureCode, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), cause: None, key: None }
    }

    /// Adds the typed form of the message.
    #[must_use]
    pub fn with_cause(self, cause: Option<impl Into<Cause>>) -> Self {
        Self { cause: cause.map(Into::into), ..self }
    }

    /// Adds the key of the run file that the error is about.
    #[must_use]
    pub fn with_key(self, key: Option<&str>) -> Self {
        Self { key: key.map(str::to_owned), ..self }
    }

    /// Creates an error about arguments, a configuration or a run file.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(FailureCode::Usage, message)
    }

    /// Creates an error about a damaged or unsuitable file.
    pub fn data(message: impl fmt::Display) -> Self {
        Self::new(FailureCode::Data, message)
    }

    /// Creates an error that is probably a bug.
    pub fn internal(message: impl fmt::Display) -> Self {
        Self::new(FailureCode::Internal, message)
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CommandError {}
