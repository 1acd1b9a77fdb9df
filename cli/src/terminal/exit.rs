//! Exit codes and command errors. The fixed list of codes lets scripts distinguish an invalid file from an
//! unreachable coordinator or a failed run.

use causes::CommandError;
use std::process::ExitCode;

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

/// Prints the message and returns the exit code. With `json`, an object with the cause precedes the message,
/// because callers take the end of standard error as the reason.
pub(crate) fn report(error: &CommandError, json: bool) -> ExitCode {
    if !error.message.is_empty() {
        if json && error.cause.is_some() {
            let object = serde_json::json!({"error": error.message, "exit_code": error.code as u8, "cause": error.cause});
            super::output::note(object);
        }
        super::output::note(format_args!("error: {}", error.message));
        write_error_file(&error.message);
    }
    error.code.into()
}
