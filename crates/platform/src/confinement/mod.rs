//! Runs a program with restricted access to files, the network and other processes. Only Linux can do this.
//!
//! A [`Plan`] describes one confined process. Its command runs [`launch`], which receives the plan as a JSON argument.

#[cfg(target_os = "linux")]
mod launcher;

use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt,
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Whether this operating system can confine a process.
pub const IS_SUPPORTED: bool = cfg!(target_os = "linux");
/// The kernel's interfaces, which a confined process must not receive as data.
pub const KERNEL_FOLDERS: [&str; 2] = ["/proc", "/sys"];
/// The launcher's first stage.
const SUPERVISE: &str = "supervise";
/// The exit code for a failure of the launcher itself, as in `env` and `timeout`.
const FAILURE: i32 = 125;
/// Linux limits one argument to 128 KiB.
const MAX_ARGUMENT_BYTES: usize = (128 << 10) - 1;

/// A mechanism that confines a process. Each is combined with a seccomp filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Confinement {
    /// New namespaces, created by `bwrap`.
    Bubblewrap,
    /// The kernel's Landlock security module.
    Landlock,
}

impl fmt::Display for Confinement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Bubblewrap => "bubblewrap",
            Self::Landlock => "Landlock",
        })
    }
}

/// One confined process. Other users can read a command line, so a plan holds no credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    launcher: Vec<String>,
    confinement: Confinement,
    /// Whether Landlock can keep signals inside the sandbox. Otherwise seccomp refuses all signals.
    scopes_signals: bool,
    view: VisiblePaths,
    /// What the program is trusted to do.
    pub role: Role,
    /// GPU devices.
    pub devices: Vec<PathBuf>,
    /// The program and its arguments.
    pub program: Vec<String>,
    /// The program's environment variables.
    pub variables: BTreeMap<String, String>,
    /// Names of the launcher's environment variables that the program also gets.
    pub inherited: Vec<String>,
    /// The program's resource limits.
    pub limits: Limits,
    /// The file for the program's output and its maximum size. The default is the launcher's standard output.
    pub log: Option<(PathBuf, u64)>,
    /// Folders on which the launcher holds a shared lock while the program runs, so that they are not pruned.
    #[serde(default)]
    pub locked: Vec<PathBuf>,
}

/// The part of the file system that a confined process sees. Paths are the same inside and outside.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VisiblePaths {
    scratch: PathBuf,
    readable: Vec<PathBuf>,
    links: Vec<(PathBuf, PathBuf)>,
}

impl VisiblePaths {
    /// `scratch` is the working directory and the only writable folder. `links` holds each symbolic link outside the
    /// `readable` paths, with its target.
    pub fn new(scratch: PathBuf, readable: Vec<PathBuf>, links: Vec<(PathBuf, PathBuf)>) -> Self {
        Self { scratch, readable, links }
    }
}

/// What a confined program is trusted to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// Delivered code, or an interpreter that may load code from wheels.
    Code,
    /// uv, which sets the modes of the files that it installs.
    OfflineInstaller,
    /// uv with access to the network.
    OnlineInstaller,
}

/// Resource limits. `None` keeps the limit of the launcher.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limits {
    /// The private memory of each process.
    pub memory_bytes: Option<u64>,
    /// The size of each file.
    pub file_bytes: Option<u64>,
    /// The CPU time of each process.
    pub cpu_seconds: Option<u64>,
    /// The number of additional processes and threads.
    pub processes: Option<u64>,
    /// The disk space of the scratch folder.
    pub scratch_bytes: Option<u64>,
}

impl Plan {
    /// `launcher` is a command that passes its further arguments to [`launch`].
    pub fn new(launcher: &[String], confinement: Confinement, view: VisiblePaths) -> Self {
        let scratch = view.scratch.to_string_lossy();
        let variables = [
            ("HOME", &*scratch),
            ("TMPDIR", &scratch),
            ("LANG", "C.UTF-8"),
            ("PATH", "/usr/local/bin:/usr/bin:/bin"),
            ("USER", "starling"),
        ];
        Self {
            launcher: launcher.to_vec(),
            confinement,
            #[cfg(target_os = "linux")]
            scopes_signals: launcher::landlock_scopes_signals(),
            #[cfg(not(target_os = "linux"))]
            scopes_signals: false,
            role: Role::Code,
            devices: Vec::new(),
            program: Vec::new(),
            variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            inherited: Vec::new(),
            limits: Limits::default(),
            log: None,
            locked: Vec::new(),
            view,
        }
    }

    /// Sets an environment variable of the program.
    pub fn set(&mut self, name: &str, value: &(impl ToString + ?Sized)) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    /// Returns the command that starts the program. It passes on its standard input.
    pub fn command(&self) -> io::Result<Vec<String>> {
        let json = serde_json::to_string(self)?;
        if json.len() > MAX_ARGUMENT_BYTES {
            let size = json.len();
            return Err(io::Error::other(format!(
                "its paths and settings have {size} bytes, expected at most {MAX_ARGUMENT_BYTES}"
            )));
        }
        Ok([self.launcher.clone(), vec![SUPERVISE.to_owned(), json]].concat())
    }

    /// Runs the program to its end and returns its output, which is also the error if it fails.
    pub fn run(&self) -> Result<String, std::io::Error> {
        let command = self.command().map_err(|error| {
            std::io::Error::other(format!("cannot describe the confined process: {error}"))
        })?;
        let output = Command::new(&command[0]).args(&command[1..]).stdin(Stdio::null()).output();
        let output =
            output.map_err(|error| std::io::Error::other(format!("cannot start {}: {error}", command[0])))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
        match (output.status.success(), text.is_empty()) {
            (true, _) => Ok(text),
            (false, true) => Err(std::io::Error::other(output.status.to_string())),
            (false, false) => Err(std::io::Error::other(text)),
        }
    }
}

/// Runs the command of a [`Plan`], given the arguments after the launcher's prefix.
///
/// Call this at the start of `main`, before any other thread exists.
pub fn launch(args: impl IntoIterator<Item = OsString>) -> ! {
    let args: Vec<String> = args.into_iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    #[cfg(target_os = "linux")]
    let Err(error) = launcher::run(&args);
    #[cfg(not(target_os = "linux"))]
    let (error, _) = ("this needs Linux", args);
    let _ = writeln!(io::stderr(), "cannot confine the process: {error}");
    std::process::exit(FAILURE)
}

/// Calls `inspect` with a function that checks whether a confined process may read a file or list a folder.
///
/// Confined processes have no capabilities, so not even root's can ignore a file's permissions.
pub fn with_confined_access<T: Send>(
    inspect: impl FnOnce(&dyn Fn(&Path, bool) -> io::Result<()>) -> T + Send,
) -> io::Result<T> {
    cfg_select! {
        target_os = "linux" => launcher::with_confined_access(inspect),
        _ => Ok(inspect(&|_, _| Ok(()))),
    }
}

/// The files from which libraries size their thread pools and caches.
pub const CGROUP_LIMITS: [&str; 2] = ["/sys/fs/cgroup/cpu.max", "/sys/fs/cgroup/memory.max"];

/// Reads a setting of the Linux kernel, such as `user/max_user_namespaces`.
#[must_use]
pub fn sysctl(name: &str) -> Option<String> {
    std::fs::read_to_string(Path::new("/proc/sys").join(name)).ok().map(|value| value.trim().to_owned())
}

/// Writes all changes on the file system that holds `path` to its disk. Like confinement, this needs Linux.
pub fn sync_file_system(path: &Path) -> io::Result<()> {
    cfg_select! {
        target_os = "linux" => Ok(rustix::fs::syncfs(std::fs::File::open(path)?)?),
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, format!("cannot sync the file system of {}", path.display()))),
    }
}
