//! Starts `starling` subprocesses on loopback for the demo, benchmarks and tests. Certificates,
//! configurations and logs are kept in one folder for inspection.

use super::ca;
use crate::{runtime::process::ChildProcess, terminal::output};
use causes::{CommandError, FailureCode};
use serde::Serialize;
use std::{
    fs::File,
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Certificate lifetime in seconds, long enough to outlast any demo.
pub(crate) const CERTIFICATE_LIFETIME_S: u64 = 365 * 24 * 3600;

/// Returns the name of the worker or peer with this index.
pub(crate) fn name(index: usize) -> String {
    format!("worker-{}", index + 1)
}

/// Returns `count` distinct unused loopback addresses. For about a minute, the system gives them to no other socket.
///
/// # Errors
/// Fails if the operating system has no free port.
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    // Keep all listeners open at once, so that their ports differ.
    let held = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    held.iter().map(leave_in_time_wait).collect()
}

/// The system assigns no port in the state `TIME_WAIT`, but a server that asks for that port can listen on it.
fn leave_in_time_wait(listener: &TcpListener) -> io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let _client = TcpStream::connect(address)?;
    // The end that closes first enters the state.
    drop(listener.accept()?);
    Ok(address)
}

/// Creates an authority and its first operator unless they exist. Returns their subfolder.
pub(crate) fn authority(folder: &Path) -> Result<PathBuf, CommandError> {
    let dir = folder.join("ca");
    if !dir.exists() {
        ca::create_authority(&dir, "demo", "demo", CERTIFICATE_LIFETIME_S, CERTIFICATE_LIFETIME_S)?;
    }
    Ok(dir)
}

/// Configures `program` to run the daemon `kind` and write to `log`. The daemon stops when its stdin closes,
/// which happens whenever the parent dies.
///
/// # Errors
/// Fails if the log file cannot be duplicated for stdout and stderr.
pub fn daemon(mut program: Command, kind: &str, config: &Path, log: File) -> io::Result<Command> {
    program.args([kind, "--until-stdin-closes", "--config"]).arg(config);
    program.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
    Ok(program)
}

/// Starts `starling KIND` with its configuration in `folder` and its log in `logs`. The token is passed in
/// the environment and never written to disk.
pub(crate) fn start(
    folder: &Path,
    kind: &str,
    name: &str,
    config: &impl Serialize,
    more: &[&str],
    token: Option<&str>,
) -> Result<ChildProcess, CommandError> {
    let program = std::env::current_exe().map_err(CommandError::internal)?;
    start_program(&program, folder, kind, name, config, more, token)
}

/// Starts a daemon like [`start`], from the binary `program`.
pub(crate) fn start_program(
    program: &Path,
    folder: &Path,
    kind: &str,
    name: &str,
    config: &impl Serialize,
    more: &[&str],
    token: Option<&str>,
) -> Result<ChildProcess, CommandError> {
    let file = folder.join(format!("{name}.toml"));
    let logs = folder.join("logs");
    std::fs::create_dir_all(&logs).map_err(|error| {
        CommandError::new(FailureCode::Create, format!("cannot create {}: {error}", logs.display()))
    })?;
    let config = toml::to_string(config)
        .map_err(|error| CommandError::internal(format!("cannot write a configuration: {error}")))?;
    output::write_file(&file, true, &[config.as_bytes()])?;
    let log = logs.join(format!("{name}.log"));
    let start = || {
        let mut command = daemon(Command::new(program), kind, &file, File::create(&log)?)?;
        command.args(more).envs(token.map(|token| ("STARLING__TOKEN", token)));
        ChildProcess::start(name, command, &log)
    };
    start().map_err(|error| {
        CommandError::internal(format!("cannot start {name} with its log {}: {error}", log.display()))
    })
}

/// Converts a path to UTF-8 for use as an argument.
pub(crate) fn path_to_str(path: &Path) -> Result<&str, CommandError> {
    path.to_str().ok_or_else(|| CommandError::usage(format!("{}: expected a path in UTF-8", path.display())))
}
