//! Processes of this program on loopback, for the demo, the measurements and the tests. Certificates, configurations
//! and logs lie in one folder, so that a person can look.

use crate::{
    ca,
    exit::{Code, Failure},
    output,
    process::Process,
};
use serde::Serialize;
use std::{
    fs::File,
    io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Life of the certificates in seconds: longer than anybody watches a demo.
pub(crate) const LIFE_S: u64 = 365 * 24 * 3600;

/// Name of a worker or a peer.
pub(crate) fn name(index: usize) -> String {
    format!("worker-{}", index + 1)
}

/// Different addresses at which nobody listens.
///
/// # Errors
/// Fails if the operating system has no free port.
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    // Held together, so that they differ.
    let held = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    held.iter().map(TcpListener::local_addr).collect()
}

/// Makes an authority and its first operator, unless the folder has them; gives their own folder.
pub(crate) fn authority(folder: &Path) -> Result<PathBuf, Failure> {
    let dir = folder.join("ca");
    if !dir.exists() {
        ca::make(&dir, "demo", "demo", LIFE_S, LIFE_S)?;
    }
    Ok(dir)
}

/// Makes a call of this program that of the daemon `kind`, which writes to `log`. It stops when its input is closed,
/// which the kernel does when the parent dies, whatever the cause.
///
/// # Errors
/// Fails if the log cannot be shared by output and errors.
pub fn daemon(mut program: Command, kind: &str, config: &Path, log: File) -> io::Result<Command> {
    program.args([kind, "--until-stdin-closes", "--config"]).arg(config);
    program.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
    Ok(program)
}

/// Starts `starling KIND`; its configuration stays in the folder, and its log in `logs`. A token does not.
pub(crate) fn start(
    folder: &Path,
    kind: &str,
    name: &str,
    config: &impl Serialize,
    more: &[&str],
    token: Option<&str>,
) -> Result<Process, Failure> {
    let file = folder.join(format!("{name}.toml"));
    let logs = folder.join("logs");
    std::fs::create_dir_all(&logs)
        .map_err(|error| Failure::new(Code::Create, format!("cannot create {}: {error}", logs.display())))?;
    let config = toml::to_string(config)
        .map_err(|error| Failure::internal(format!("cannot write a configuration: {error}")))?;
    output::write_file(&file, true, &[config.as_bytes()])?;
    let log = logs.join(format!("{name}.log"));
    let start = || {
        let mut command = daemon(Command::new(std::env::current_exe()?), kind, &file, File::create(&log)?)?;
        command.args(more).envs(token.map(|token| ("STARLING__TOKEN", token)));
        Process::start(name, command, &log)
    };
    start().map_err(|error| {
        Failure::internal(format!("cannot start {name} with its log {}: {error}", log.display()))
    })
}

/// A path as an argument.
pub(crate) fn text_of(path: &Path) -> Result<&str, Failure> {
    path.to_str().ok_or_else(|| Failure::usage(format!("{}: expected a path in UTF-8", path.display())))
}
