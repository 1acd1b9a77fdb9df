//! Exit codes and command errors. The fixed list of codes lets scripts distinguish an invalid file from an
//! unreachable coordinator or a failed run.

use benchmarks::BenchmarkError;
use causes::Cause;
use simulation::experiments::ExperimentError;
use std::{fmt, process::ExitCode};

/// The list of exit codes in `starling --help`.
pub(crate) const HELP: &str = "\
Exit codes:
    0  success
    1  the run failed or was cancelled, or its state does not allow the command
    3  the run stopped because its privacy budget is spent; its model is saved
    4  with --strict: the result has warnings; it is saved
   64  wrong arguments, configuration or run file
   65  damaged data: a model or a stored file is corrupt or missing
   66  no such file, run or worker
   69  the coordinator cannot be reached, or an address cannot be listened on
   70  an internal error, or a process that did not stop cleanly
   73  an output file exists already or cannot be written
   75  the time limit was reached; progress is saved, and the same command resumes
   77  permission denied: the certificate is missing, expired or revoked, or has the wrong role
  130  interrupted
  141  standard output was closed early, as by `head`";

/// Environment variable that names a file which also receives the error message of a failed command.
const ERROR_FILE: &str = "STARLING_ERROR_FILE";

/// Writes an error message to the file that [`ERROR_FILE`] names, if it is set.
///
/// The Python package reads the reason for a failure there, so that standard error can stay on the terminal.
pub(crate) fn write_error_file(message: &str) {
    if let Some(path) = std::env::var_os(ERROR_FILE) {
        // The message is also on standard error, so nothing is lost if the file cannot be written.
        let _ = std::fs::write(path, message);
    }
}

/// The exit code of a failed command. Values follow sysexits.h where it defines one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureCode {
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
    /// Standard output was closed. Shells use this code for SIGPIPE. Other crates carry it as an empty internal error.
    ClosedPipe = 141,
}

impl From<FailureCode> for ExitCode {
    fn from(code: FailureCode) -> Self {
        Self::from(code as u8)
    }
}

/// The error message and exit code of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommandError {
    pub(crate) code: FailureCode,
    /// The error message. Empty if nothing should be printed, for example after a broken pipe.
    pub(crate) message: String,
    /// The typed form of the message, for JSON output.
    pub(crate) cause: Option<Cause>,
}

impl CommandError {
    pub(crate) fn new(code: FailureCode, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), cause: None }
    }

    pub(crate) fn with_cause(self, cause: Option<impl Into<Cause>>) -> Self {
        Self { cause: cause.map(Into::into), ..self }
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(FailureCode::Usage, message)
    }

    pub(crate) fn internal(message: impl fmt::Display) -> Self {
        Self::new(FailureCode::Internal, message)
    }

    /// Prints the message and returns the exit code. With `json`, an object with the cause precedes the message,
    /// because released Python packages take the end of standard error as the reason.
    pub(crate) fn report(self, json: bool) -> ExitCode {
        if !self.message.is_empty() {
            if json && self.cause.is_some() {
                let object = serde_json::json!({"error": self.message, "exit_code": self.code as u8, "cause": self.cause});
                super::output::note(object);
            }
            super::output::note(format_args!("error: {}", self.message));
            write_error_file(&self.message);
        }
        self.code.into()
    }
}

impl From<page::plot::PlotError> for CommandError {
    fn from(error: page::plot::PlotError) -> Self {
        match error {
            page::plot::PlotError::Nothing(_) => Self::new(FailureCode::Failed, error),
            page::plot::PlotError::Library(_) => Self::internal(error),
        }
    }
}

impl From<ExperimentError> for CommandError {
    fn from(error: ExperimentError) -> Self {
        use simulation::experiments::FailureKind;

        let code = match error.kind {
            FailureKind::Failed => FailureCode::Failed,
            FailureKind::Usage => FailureCode::Usage,
            FailureKind::Data => FailureCode::Data,
            FailureKind::NotFound => FailureCode::NotFound,
            FailureKind::Internal if error.message.is_empty() => FailureCode::ClosedPipe,
            FailureKind::Internal => FailureCode::Internal,
            FailureKind::Create => FailureCode::Create,
            FailureKind::Unfinished => FailureCode::Unfinished,
            FailureKind::Interrupted => FailureCode::Interrupted,
        };
        Self::new(code, error.message)
    }
}

/// Carries the failure of a callback through the `experiments` crate. No callback fails with a code that the crate lacks.
impl From<CommandError> for ExperimentError {
    fn from(failure: CommandError) -> Self {
        use simulation::experiments::FailureKind;

        let kind = match failure.code {
            FailureCode::Failed
            | FailureCode::Exhausted
            | FailureCode::Warnings
            | FailureCode::Unavailable
            | FailureCode::Denied => FailureKind::Failed,
            FailureCode::Usage => FailureKind::Usage,
            FailureCode::Data => FailureKind::Data,
            FailureCode::NotFound => FailureKind::NotFound,
            FailureCode::Internal | FailureCode::ClosedPipe => FailureKind::Internal,
            FailureCode::Create => FailureKind::Create,
            FailureCode::Unfinished => FailureKind::Unfinished,
            FailureCode::Interrupted => FailureKind::Interrupted,
        };
        Self { kind, message: failure.message }
    }
}

impl From<BenchmarkError> for CommandError {
    fn from(error: BenchmarkError) -> Self {
        use benchmarks::FailureKind;

        let code = match error.kind {
            FailureKind::Failed => FailureCode::Failed,
            FailureKind::Usage => FailureCode::Usage,
            FailureKind::NotFound => FailureCode::NotFound,
            FailureKind::Unavailable => FailureCode::Unavailable,
            FailureKind::Internal if error.message.is_empty() => FailureCode::ClosedPipe,
            FailureKind::Internal => FailureCode::Internal,
            FailureKind::Create => FailureCode::Create,
            FailureKind::Interrupted => FailureCode::Interrupted,
        };
        Self::new(code, error.message)
    }
}

/// Carries the failure of a callback through the `benchmarks` crate. No callback fails with a code that the crate lacks.
impl From<CommandError> for BenchmarkError {
    fn from(failure: CommandError) -> Self {
        use benchmarks::FailureKind;

        let kind = match failure.code {
            FailureCode::Failed
            | FailureCode::Exhausted
            | FailureCode::Warnings
            | FailureCode::Data
            | FailureCode::Unfinished
            | FailureCode::Denied => FailureKind::Failed,
            FailureCode::Usage => FailureKind::Usage,
            FailureCode::NotFound => FailureKind::NotFound,
            FailureCode::Unavailable => FailureKind::Unavailable,
            FailureCode::Internal | FailureCode::ClosedPipe => FailureKind::Internal,
            FailureCode::Create => FailureKind::Create,
            FailureCode::Interrupted => FailureKind::Interrupted,
        };
        Self { kind, message: failure.message }
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Formats an error with all its sources, outermost first. Errors from tonic and hyper only name the cause in
/// their source.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        // redb adds this prefix, which the store leaves out when it includes the cause.
        // Allowed text match: redb's error.
        if !text.contains(inner_text.trim_start_matches("I/O error: ")) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        cause = inner.source();
    }
    text
}
