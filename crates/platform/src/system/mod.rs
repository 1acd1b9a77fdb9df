//! Facts about this machine and its processes. A function returns `None` if the system does not report its fact.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod native;

use std::{env, path::PathBuf};

/// The command that starts Python 3.
pub const PYTHON: &str = if cfg!(windows) { "python" } else { "python3" };
/// The file name of NVIDIA's driver library.
pub const CUDA_DRIVER: &str = if cfg!(windows) { "nvcuda.dll" } else { "libcuda.so.1" };
/// The environment variable that lists the folders of shared libraries.
pub const LIBRARY_PATH: &str = if cfg!(windows) { "PATH" } else { "LD_LIBRARY_PATH" };

/// Returns the file names that a CUDA library, such as `cublas`, may have. The newest version comes first.
pub fn cuda_library_names(stem: &str) -> Vec<String> {
    if cfg!(windows) {
        ["13", "130_0", "12", "120_0"].map(|version| format!("{stem}64_{version}.dll")).into()
    } else {
        [".so.13", ".so.12", ".so"].map(|end| format!("lib{stem}{end}")).into()
    }
}

/// Returns the file name of a program, which ends with `.exe` on Windows.
pub fn program_file(name: &str) -> String {
    format!("{name}{}", env::consts::EXE_SUFFIX)
}

/// Returns the folder for this user's settings.
pub fn config_folder() -> Option<PathBuf> {
    user_folder("XDG_CONFIG_HOME", ".config", "APPDATA")
}

/// Returns the folder for this user's caches.
pub fn cache_folder() -> Option<PathBuf> {
    user_folder("XDG_CACHE_HOME", ".cache", "LOCALAPPDATA")
}

fn user_folder(variable: &str, below_home: &str, on_windows: &str) -> Option<PathBuf> {
    let read = |name: &str| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    read(variable)
        .or_else(|| if cfg!(windows) { read(on_windows) } else { Some(read("HOME")?.join(below_home)) })
}

/// Returns the bytes of memory that this process may use.
///
/// On Linux this is the smallest of the machine's memory, the limits of the control groups, `RLIMIT_AS` and
/// `RLIMIT_DATA`. Elsewhere it is the machine's memory.
pub fn memory_limit() -> Option<u64> {
    native::memory_limit()
}

/// Returns the bytes of memory that new processes can use without swapping.
pub fn available_memory() -> Option<u64> {
    native::available_memory()
}

/// Returns the resident memory of a process in bytes.
pub fn resident_memory(id: u32) -> Option<u64> {
    native::resident_memory(id)
}

/// Returns the peak resident memory of a process in bytes. It is known only on Linux.
pub fn peak_memory(id: u32) -> Option<u64> {
    native::peak_memory(id)
}

/// Resets this process's [`peak_memory`] to its current memory. If that fails, the peak can only be an overestimate.
pub fn reset_peak_memory() {
    if cfg!(target_os = "linux") {
        let _ = std::fs::write("/proc/self/clear_refs", "5");
    }
}

/// Returns the user and system CPU seconds of all threads of a process, to about 10 ms.
pub fn cpu_seconds(id: u32) -> Option<f64> {
    native::cpu_seconds(id)
}

/// Returns the CPU seconds of this process, as precisely as the system measures them.
pub fn own_cpu_seconds() -> f64 {
    cfg_select! {
        unix => {
            let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
            time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
        }
        windows => cpu_seconds(std::process::id()).unwrap_or(f64::NAN),
    }
}

/// Returns the start time of a process, in seconds since the Unix epoch.
pub fn started(id: u32) -> Option<f64> {
    native::started(id)
}

/// Returns the number of open files of a process. On Windows it counts all handles.
pub fn open_files(id: u32) -> Option<usize> {
    native::open_files(id)
}

/// Returns this process's limit on open files, or `None` if it has none.
pub fn open_files_max() -> Option<u64> {
    cfg_select! {
        unix => rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        windows => None,
    }
}

/// Raises the limit on open files as far as permitted, and returns it. Each connection needs a descriptor, so the usual
/// 1,024 on Linux and 256 on macOS are too low.
pub fn raise_file_limit() -> u64 {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        /// macOS reports no hard limit, but may refuse more than `OPEN_MAX`.
        const OPEN_MAX: u64 = 10_240;
        let limit = getrlimit(Resource::Nofile);
        let raise = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
        if raise(limit.maximum).is_err() && limit.current.is_some_and(|current| current < OPEN_MAX) {
            let _ = raise(Some(OPEN_MAX));
        }
    }
    open_files_max().unwrap_or(u64::MAX)
}

/// Returns the name of this machine.
pub fn host_name() -> Option<String> {
    native::host_name()
}

/// Returns text that is equal only for processes on one machine since its last start. They see each other's file locks.
pub fn boot_id() -> Option<String> {
    native::boot_id()
}

/// Resource use of a process. A field is `None` if the kernel does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ResourceUsage {
    /// Resident memory in bytes.
    pub resident_bytes: Option<u64>,
    /// User and system CPU seconds, summed over all threads.
    pub cpu_seconds: Option<f64>,
    /// Number of open files.
    pub open_files: Option<usize>,
    /// Limit on the number of open files.
    pub open_files_max: Option<u64>,
    /// Start time of the process, in seconds since the Unix epoch.
    pub started_s: Option<f64>,
}

impl ResourceUsage {
    /// Returns the resource use of the current process.
    pub fn of_this_process() -> Self {
        let id = std::process::id();
        Self {
            resident_bytes: resident_memory(id),
            cpu_seconds: cpu_seconds(id),
            open_files: open_files(id),
            open_files_max: open_files_max(),
            started_s: started(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Instant, SystemTime, UNIX_EPOCH};

    #[test]
    fn memory_is_known_on_every_system() {
        let (limit, resident) = (memory_limit().unwrap(), resident_memory(std::process::id()).unwrap());
        assert!(100_000 < resident && resident < limit, "{resident} of {limit}");
        assert!(available_memory().unwrap() > 0);
        // The kernel's counters can lag by a few pages per CPU.
        let peak = peak_memory(std::process::id());
        assert_eq!(peak.is_some_and(|peak| peak > resident / 2), cfg!(target_os = "linux"));
    }

    #[test]
    fn processor_time_grows_while_the_process_is_busy() {
        let times = || [cpu_seconds(std::process::id()).unwrap(), own_cpu_seconds()];
        let (before, started) = (times(), Instant::now());
        while times().into_iter().zip(before).any(|(now, before)| now < before + 0.05) {
            assert!(started.elapsed().as_secs() < 60, "{before:?}, {:?}", times());
        }
    }

    #[test]
    fn this_process_and_its_machine_are_described() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - started(std::process::id()).unwrap();
        assert!((-2.0..3_600.0).contains(&age), "{age}");
        assert!(raise_file_limit() >= 256);
        assert!(cfg!(windows) || open_files(std::process::id()).unwrap() >= 3);
        assert!(!host_name().unwrap().is_empty() && !boot_id().unwrap().is_empty());
    }
}
