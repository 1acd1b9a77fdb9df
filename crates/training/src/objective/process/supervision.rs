//! Limits on a model's process whose code the site's owner did not write.

use std::{
    io::{self, ErrorKind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// How long a process may be silent, and what its error messages may say.
#[derive(Debug, Clone)]
pub struct Supervision {
    timeout: Duration,
    deadline: Option<Instant>,
    interrupt: Arc<AtomicBool>,
    /// The name and the number of lines of each source file. `None` if error messages are kept whole.
    sources: Option<Arc<[(String, usize)]>>,
}

/// Exception types that an error message may name. Any other name could be made from a record.
const EXCEPTIONS: &str = "PrivacyWrapperNeedsPrivacySection \
    DataNotGranted Unsupported AssertionError AttributeError EOFError FileNotFoundError FloatingPointError ImportError \
    IndexError IsADirectoryError KeyError MemoryError ModuleNotFoundError NameError NotADirectoryError \
    NotImplementedError OSError OutOfMemoryError OverflowError PermissionError RecursionError RuntimeError \
    StopIteration SystemExit Failure SyntaxError TimeoutError TypeError UnboundLocalError UnicodeDecodeError ValueError ZeroDivisionError";

/// The names under which `starling.delivered` reports a restriction of delivered code, with their meaning.
const SANDBOX_LIMITS: [(&str, &str); 6] = [
    (
        "ModelNotStarted",
        "that entry point ended without serving a model, and `entry` in `[tool.starling]` of pyproject.toml selects another",
    ),
    (
        "LoopLeftEarly",
        "the script left its loop over `rounds`, but only the run can stop early, with `evaluation.stop`",
    ),
    (
        "NoSockets",
        "the sandbox has no sockets, so use a `Pool` or a `Queue` instead of `multiprocessing.Manager`, and no \
         `torch.distributed`",
    ),
    (
        "NoNetwork",
        "the sandbox has no sockets, so pretrained weights must come from a cache in `policy.code.read_only` or from \
         `--weights`",
    ),
    (
        "PathOutsideSandbox",
        "it may read only its granted data, and write only to its working directory and `TMPDIR`",
    ),
    ("FileNotInBundle", "hidden files, data files and empty folders are not packed"),
];

impl Supervision {
    /// Kills a process that takes longer than `timeout` to answer, or that is at work while `interrupt` is set.
    pub fn new(timeout: Duration, interrupt: Arc<AtomicBool>) -> Self {
        Self { timeout, deadline: None, interrupt, sources: None }
    }

    /// Also kills a process that is at work at this time.
    #[must_use]
    pub fn until(self, deadline: Instant) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Fails with `TimedOut` or `ConnectionAborted` if the worker must no longer wait for an answer.
    pub(super) fn check(&self, waited: Duration) -> io::Result<()> {
        if self.interrupt.load(Ordering::Relaxed) {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        let is_late =
            waited >= self.timeout || self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if is_late { Err(ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    pub(super) fn describe_timeout(&self) -> String {
        match self.deadline {
            Some(_) => "the delivered code was stopped, because it did not finish in time; it hangs, or needs a higher --timeout".to_owned(),
            None => format!("the delivered code was stopped, because it did not answer for {} s", self.timeout.as_secs()),
        }
    }

    /// Names the place where the process's output can be read.
    pub(super) fn log_hint(&self) -> &'static str {
        if self.sources.is_some() { "`starling worker code log` at the site" } else { "any output above" }
    }

    /// Reduces each error message to a standard exception type and a line in one of these files, given by name and text.
    #[must_use]
    pub fn redacting_errors<'a>(self, files: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        let sources = files.into_iter().map(|(name, text)| (name.clone(), text.lines().count()));
        Self { sources: Some(sources.collect()), ..self }
    }

    pub(super) fn redact(&self, text: String) -> String {
        let Some(sources) = &self.sources else { return text };
        tracing::warn!(error = spec::escape_control_characters(&text), "the delivered code failed");
        let mut words = text.split(|character: char| !character.is_ascii_alphabetic());
        let exception = words.find(|word| {
            EXCEPTIONS.split(' ').chain(SANDBOX_LIMITS.map(|(name, _)| name)).any(|known| known == *word)
        });
        let limit = SANDBOX_LIMITS.into_iter().find(|(name, _)| exception == Some(name));
        let explanation = limit.map_or_default(|(_, text)| format!(": {text}"));
        let locations = sources.iter().filter_map(|(name, lines)| {
            let line = text
                .match_indices(name.as_str())
                .find_map(|(at, _)| line_number(&text[at + name.len()..]))?;
            (line <= *lines).then(|| format!(" at {name}:{line}"))
        });
        format!(
            "the delivered code raised {}{}{explanation}; the site's owner can read and release its log with `starling worker code log`",
            exception.unwrap_or("an error"),
            locations.max_by_key(String::len).unwrap_or_default()
        )
    }
}

/// Parses the `:12` or `, line 12` that follows a file name.
fn line_number(text: &str) -> Option<usize> {
    // Allowed text match: a model process's traceback.
    let text = text.strip_prefix(':').or_else(|| text.strip_prefix(", line "))?;
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objective::{ModelProcess, Objective, ProcessCommand};
    use std::collections::BTreeMap;

    #[test]
    fn only_a_standard_type_and_a_real_line_survive_redaction() {
        let files = BTreeMap::from([("model.py".to_owned(), "x\n".repeat(20))]);
        let supervision = Supervision::new(Duration::MAX, Arc::default()).redacting_errors(&files);
        for (text, expected) in [
            ("KeyError at model.py:12: 'Ada'", "KeyError at model.py:12;"),
            ("ValueError in model.py, line 3", "ValueError at model.py:3;"),
            ("AdaError at model.py:19700101", "an error;"),
            ("KeyError at Ada.py:1", "KeyError;"),
        ] {
            let redacted = supervision.redact(text.to_owned());
            assert!(redacted.starts_with(&format!("the delivered code raised {expected}")), "{redacted}");
        }
    }

    #[test]
    fn a_silent_process_is_stopped() {
        let command =
            ProcessCommand { command: vec!["sleep".into(), "600".into()], dir: None, env: BTreeMap::new() };
        let mut process = ModelProcess::supervised(
            "m",
            command,
            1,
            Supervision::new(Duration::from_millis(50), Arc::default()),
        );
        let error = process.open(&spec::ExternalModel::default(), 0).unwrap_err();
        assert!(error.to_string().contains("did not answer"), "{error}");
        assert_eq!(process.child_id(), None);
    }
}
