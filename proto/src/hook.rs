//! Runs the `hook` command of a coordinator or a worker, which reports that a run waits or has ended.
//!
//! One thread runs the commands in order, so that a slow hook delays no run and a burst starts no flood of processes.

use serde_json::Value;
use std::{
    io::{self, Seek, Write},
    process::{Command, Stdio},
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// The time after which a command is killed.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a stopping process gives the waiting notifications.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
const QUEUE_LENGTH: usize = 1_024;

static UNFINISHED: AtomicUsize = AtomicUsize::new(0);
static QUEUE: LazyLock<mpsc::SyncSender<(Vec<String>, Value)>> = LazyLock::new(|| {
    let (sender, queue) = mpsc::sync_channel::<(Vec<String>, Value)>(QUEUE_LENGTH);
    thread::spawn(move || {
        for (command, event) in queue {
            if let Err(error) = run(&command, &event, TIMEOUT) {
                tracing::warn!(program = command[0], %error, "the `hook` command failed; the run is not affected");
            }
            UNFINISHED.fetch_sub(1, Ordering::Relaxed);
        }
    });
    sender
});

/// Queues `command` with `event` as its standard input. An empty command does nothing.
pub fn notify(command: &[String], mut event: Value) {
    if command.is_empty() {
        return;
    }
    event["time"] = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().into();
    UNFINISHED.fetch_add(1, Ordering::Relaxed);
    if QUEUE.try_send((command.to_vec(), event)).is_err() {
        UNFINISHED.fetch_sub(1, Ordering::Relaxed);
        tracing::warn!("a notification is dropped, because the `hook` command is too slow");
    }
}

/// Waits briefly for the queued commands, before the process exits.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while UNFINISHED.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
        thread::sleep(POLL);
    }
}

fn run(command: &[String], event: &Value, timeout: Duration) -> io::Result<()> {
    // Unlike a pipe, a file cannot block the writer if the command never reads it.
    let mut input = tempfile::tempfile()?;
    writeln!(input, "{event}")?;
    input.rewind()?;
    let mut process = Command::new(&command[0]);
    // These variables may hold a join token or the masking secret.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("STARLING__"))
    {
        process.env_remove(name);
    }
    let mut child = process.args(&command[1..]).stdin(input).stdout(Stdio::null()).spawn()?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(status.to_string())),
            None => thread::sleep(POLL),
        }
    }
    child.kill().and_then(|()| child.wait())?;
    Err(io::Error::other(format!("it was killed after {} s", timeout.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(windows, ignore = "needs the Unix commands `false` and `sleep`")]
    fn a_failing_missing_or_hanging_command_is_an_error() {
        let error = |command: &[&str], timeout| {
            let command: Vec<String> = command.iter().map(ToString::to_string).collect();
            run(&command, &Value::Null, timeout).unwrap_err()
        };
        assert!(error(&["false"], TIMEOUT).to_string().contains("exit status: 1"));
        assert_eq!(error(&["no such program; true"], TIMEOUT).kind(), io::ErrorKind::NotFound);
        assert!(error(&["sleep", "600"], POLL).to_string().contains("killed"));
    }
}
