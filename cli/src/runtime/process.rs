//! A named child process with a log file, which never outlives its parent.

pub(crate) use platform::system::{available_memory, cpu_seconds, peak_memory};

use causes::{CommandError, FailureCode};
use std::{
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};
use tokio::process::{Child, ChildStdin, Command};

/// Time between SIGTERM and SIGKILL. It exceeds the child's own grace period.
const STOP: Duration = Duration::from_secs(15);
/// Number of log lines shown when a process dies.
const TAIL: usize = 12;

/// A running child; killed when dropped.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    name: String,
    log: PathBuf,
    child: Child,
    /// The child's stdin. The kernel closes it when this process dies for any reason, which stops the child.
    lifeline: Option<ChildStdin>,
}

impl ChildProcess {
    /// Starts a command whose output goes to `log`.
    pub(crate) fn start(name: &str, mut command: std::process::Command, log: &Path) -> std::io::Result<Self> {
        platform::process::shield_from_ctrl_c(&mut command);
        let mut child = Command::from(command).kill_on_drop(true).spawn()?;
        let lifeline = child.stdin.take();
        Ok(Self { name: name.to_owned(), log: log.to_owned(), child, lifeline })
    }

    /// Returns the process ID while the process is running.
    pub(crate) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns true if the process has not exited.
    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the process's name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Waits for an unexpected exit and returns it as a failure with the end of the log.
    pub(crate) async fn wait_for_crash(&mut self) -> CommandError {
        let how = match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => format!("cannot be waited for: {error}"),
        };
        let tail = tail(&self.log);
        let text = format!("{} ended early ({how}); the end of {}:\n{tail}", self.name, self.log.display());
        CommandError::new(FailureCode::Failed, text)
    }

    /// Asks the process to drain. Call `wait` to wait for the exit.
    pub(crate) fn ask_to_stop(&mut self) {
        if self.child.id().is_some_and(|id| !platform::process::request_stop(id)) {
            self.lifeline = None;
        }
    }

    /// Waits for the exit after `ask_to_stop`, and kills the process if it takes too long.
    pub(crate) async fn wait(mut self) -> Result<(), CommandError> {
        let unclean = |how: &str| {
            let text = format!("{} did not stop cleanly: {how}; see {}", self.name, self.log.display());
            Err(CommandError::internal(text))
        };
        match tokio::time::timeout(STOP, self.child.wait()).await {
            Ok(Ok(status)) if ExitStatus::success(&status) => Ok(()),
            Ok(Ok(status)) => unclean(&status.to_string()),
            Ok(Err(error)) => unclean(&error.to_string()),
            Err(_) => {
                // Ignore errors, because the child may have just exited.
                let _ = self.child.kill().await;
                unclean(&format!("killed after {} s", STOP.as_secs()))
            }
        }
    }
}

/// Returns the last lines of a log.
pub(crate) fn tail(log: &Path) -> String {
    let text = match std::fs::read(log) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => return format!("  (cannot be read: {error})"),
    };
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(TAIL)..];
    if last.is_empty() {
        return "  (empty)".to_owned();
    }
    last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_returns_the_last_lines_of_a_log() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let lines: Vec<String> = (0..40).map(|i| format!("line {i}")).collect();
        std::fs::write(&log, lines.join("\n")).unwrap();
        let end = tail(&log);
        assert!(end.starts_with("  line 28\n") && end.ends_with("  line 39"), "{end}");
        assert!(tail(&folder.path().join("none")).contains("cannot be read"));
    }
}
