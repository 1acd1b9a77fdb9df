//! Exit codes and command errors. The fixed list of codes lets scripts distinguish an invalid file from an
//! unreachable coordinator or a failed run.

use benchmarks::BenchmarkError;
use experiments::ExperimentError;
use std::{fmt, process::ExitCode};

/// The list of exit codes in `starling --help`.
pub(crate) const HELP: &str = "\
Exit codes:
    0  success
    1  the run failed or was cancelled, or its state does not allow the command
    3  the run stopped because its privacy budget is spent; its model is saved
   64  wrong arguments, configuration or run file
   65  damaged data: a transferred model does not have its announced digest
   66  no such file, run or worker
   69  the coordinator cannot be reached, or an address cannot be listened on
   70  an internal error, or a process that did not stop cleanly
   73  an output file exists already or cannot be written
   75  the time limit was reached; progress is saved, and the same command resumes
   77  permission denied: the certificate is missing, expired or revoked, or has the wrong role
  130  interrupted";

/// The exit code of a failed command. Values follow sysexits.h where it defines one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    /// The operation failed.
    Failed = 1,
    /// The run's privacy budget is exhausted.
    Exhausted = 3,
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
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(code as u8)
    }
}

/// The error message and exit code of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    /// The error message. Empty if nothing should be printed, for example after a broken pipe.
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string() }
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(Code::Usage, message)
    }

    pub(crate) fn internal(message: impl fmt::Display) -> Self {
        Self::new(Code::Internal, message)
    }

    /// Prints the message and returns the exit code.
    pub(crate) fn report(self) -> ExitCode {
        if !self.message.is_empty() {
            use std::io::Write;
            // A closed stderr must not turn a clear exit code into a panic.
            let _ = writeln!(std::io::stderr().lock(), "error: {}", self.message);
        }
        self.code.into()
    }
}

impl From<page::plot::PlotError> for Failure {
    fn from(error: page::plot::PlotError) -> Self {
        match error {
            page::plot::PlotError::Nothing(_) => Self::new(Code::Failed, error),
            page::plot::PlotError::Library(_) => Self::internal(error),
        }
    }
}

impl From<ExperimentError> for Failure {
    fn from(error: ExperimentError) -> Self {
        use experiments::FailureKind;

        let code = match error.kind {
            FailureKind::Failed => Code::Failed,
            FailureKind::Usage => Code::Usage,
            FailureKind::Data => Code::Data,
            FailureKind::NotFound => Code::NotFound,
            FailureKind::Internal => Code::Internal,
            FailureKind::Create => Code::Create,
            FailureKind::Unfinished => Code::Unfinished,
            FailureKind::Interrupted => Code::Interrupted,
        };
        Self { code, message: error.message }
    }
}

/// Carries the failure of a callback through the `experiments` crate. No callback fails with a code that the crate lacks.
impl From<Failure> for ExperimentError {
    fn from(failure: Failure) -> Self {
        use experiments::FailureKind;

        let kind = match failure.code {
            Code::Failed | Code::Exhausted | Code::Unavailable | Code::Denied => FailureKind::Failed,
            Code::Usage => FailureKind::Usage,
            Code::Data => FailureKind::Data,
            Code::NotFound => FailureKind::NotFound,
            Code::Internal => FailureKind::Internal,
            Code::Create => FailureKind::Create,
            Code::Unfinished => FailureKind::Unfinished,
            Code::Interrupted => FailureKind::Interrupted,
        };
        Self { kind, message: failure.message }
    }
}

impl From<BenchmarkError> for Failure {
    fn from(error: BenchmarkError) -> Self {
        use benchmarks::FailureKind;

        let code = match error.kind {
            FailureKind::Failed => Code::Failed,
            FailureKind::Usage => Code::Usage,
            FailureKind::NotFound => Code::NotFound,
            FailureKind::Unavailable => Code::Unavailable,
            FailureKind::Internal => Code::Internal,
            FailureKind::Create => Code::Create,
            FailureKind::Interrupted => Code::Interrupted,
        };
        Self { code, message: error.message }
    }
}

/// Carries the failure of a callback through the `benchmarks` crate. No callback fails with a code that the crate lacks.
impl From<Failure> for BenchmarkError {
    fn from(failure: Failure) -> Self {
        use benchmarks::FailureKind;

        let kind = match failure.code {
            Code::Failed | Code::Exhausted | Code::Data | Code::Unfinished | Code::Denied => {
                FailureKind::Failed
            }
            Code::Usage => FailureKind::Usage,
            Code::NotFound => FailureKind::NotFound,
            Code::Unavailable => FailureKind::Unavailable,
            Code::Internal => FailureKind::Internal,
            Code::Create => FailureKind::Create,
            Code::Interrupted => FailureKind::Interrupted,
        };
        Self { kind, message: failure.message }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Formats an error with all its sources, outermost first. Errors from tonic and hyper only name the cause in
/// their source.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        cause = inner.source();
    }
    text
}
