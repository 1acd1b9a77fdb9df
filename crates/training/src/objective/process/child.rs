//! Start and end of a model's process.

use super::Command;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{
    io,
    os::{
        fd::OwnedFd,
        unix::{
            net::UnixStream,
            process::{CommandExt, ExitStatusExt},
        },
    },
    process::{Child, ExitStatus, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

/// Tells a process of the Python package that its standard input is the line.
const SOCKET: &str = "STARLING_MODEL_SOCKET";
/// Time for a process to end after the line was closed, and after SIGTERM.
const CLOSING: Duration = Duration::from_secs(10);
const TERMINATING: Duration = Duration::from_secs(5);

/// Process that this program has started, in a group of its own.
#[derive(Debug)]
pub(super) struct Running(Child);

impl Running {
    /// Starts the command; its standard input is the line, so that no descriptor is inherited by number.
    ///
    /// # Errors
    /// If there is no such program or folder.
    pub(super) fn start(command: &Command) -> io::Result<(Self, UnixStream)> {
        let (ours, theirs) = UnixStream::pair()?;
        let (program, arguments) = command.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let mut process = std::process::Command::new(program);
        process.args(arguments).envs(&command.env).env(SOCKET, "stdin").process_group(0);
        process.stdin(Stdio::from(OwnedFd::from(theirs)));
        if let Some(dir) = &command.dir {
            process.current_dir(dir);
        }
        // `process` holds the other end until it is dropped: the process's death would not be seen.
        let child = process.spawn()?;
        drop(process);
        // When memory runs out, Linux then kills the model's process and not this one. Other systems have no such file.
        let _ = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "1000");
        Ok((Self(child), ours))
    }

    /// How it ended, if it does so soon, and `where_told` more is known.
    pub(super) fn ending(&mut self, where_told: &str) -> String {
        match self.wait(Duration::from_secs(2)) {
            Some(status) => describe(status, where_told),
            None => "closed its line".to_owned(),
        }
    }

    /// Ends it at once: it does not listen.
    pub(super) fn kill(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
    }

    fn wait(&mut self, patience: Duration) -> Option<ExitStatus> {
        let began = Instant::now();
        loop {
            if let Ok(Some(status)) = self.0.try_wait() {
                return Some(status);
            }
            if began.elapsed() >= patience {
                return None;
            }
            sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Running {
    /// Ends it and what it has started: the line is closed already.
    fn drop(&mut self) {
        let group = Pid::from_child(&self.0);
        for (patience, signal) in [(CLOSING, Signal::TERM), (TERMINATING, Signal::KILL)] {
            if self.wait(patience).is_some() {
                break;
            }
            let _ = kill_process_group(group, signal);
        }
        let _ = self.0.wait();
        // Loaders may have outlived their parent.
        let _ = kill_process_group(group, Signal::KILL);
    }
}

fn describe(status: ExitStatus, where_told: &str) -> String {
    match (status.signal(), status.code()) {
        (Some(9), _) => "was ended by signal 9; out of memory?".to_owned(),
        (Some(signal), _) => format!("was ended by signal {signal}"),
        (_, Some(code)) => format!("ended with exit code {code}; {where_told} says why"),
        _ => "ended".to_owned(),
    }
}
