//! Reads the memory, CPU time and open files of a process from Linux's `/proc`.

pub use crate::compat::in_process::*;
use std::{fs, path::Path};

/// Clock ticks per second in `/proc` (`USER_HZ`), which is independent of the kernel's timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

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
            open_files_max: open_files_max(id),
            started_s: started(id),
        }
    }
}

/// Returns the peak resident memory of a process in bytes (`VmHWM`), if available.
pub fn peak_memory(id: u32) -> Option<u64> {
    kilobytes(&fs::read_to_string(format!("/proc/{id}/status")).ok()?, "VmHWM:")
}

/// Returns the resident memory of a process in bytes, if available.
pub fn resident_memory(id: u32) -> Option<u64> {
    kilobytes(&fs::read_to_string(format!("/proc/{id}/status")).ok()?, "VmRSS:")
}

/// Returns the memory available to new processes without swapping, in bytes.
pub fn available_memory() -> Option<u64> {
    kilobytes(&fs::read_to_string("/proc/meminfo").ok()?, "MemAvailable:")
}

/// Returns this process's memory limit in bytes: the smallest of the machine's memory, its cgroup limits, `RLIMIT_AS`
/// and `RLIMIT_DATA`.
pub fn memory_limit() -> Option<u64> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let rlimits = read("/proc/self/limits");
    let limits = [
        kilobytes(&read("/proc/meminfo"), "MemTotal:"),
        cgroup_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup")),
        number(&rlimits, "Max address space"),
        number(&rlimits, "Max data size"),
    ];
    limits.into_iter().flatten().min()
}

/// Returns the smallest memory limit of the listed control groups and their ancestors, in cgroup v2 or v1.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let hierarchies = [("", "memory.max"), ("memory", "memory.limit_in_bytes")];
    let files = hierarchies.into_iter().flat_map(|(controller, file)| {
        let own = groups
            .lines()
            .find_map(|line| line.split_once(':')?.1.strip_prefix(controller)?.strip_prefix(":/"));
        Path::new(own.unwrap_or_default())
            .ancestors()
            .map(move |group| root.join(controller).join(group).join(file))
    });
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

/// Returns the number of files that a process has open, if available.
pub fn open_files(id: u32) -> Option<usize> {
    Some(fs::read_dir(format!("/proc/{id}/fd")).ok()?.count())
}

/// Returns a process's limit on open files, or `None` if it has no limit.
fn open_files_max(id: u32) -> Option<u64> {
    number(&fs::read_to_string(format!("/proc/{id}/limits")).ok()?, "Max open files")
}

/// Returns the user and system CPU seconds of all threads of a process, if available.
pub fn cpu_seconds(id: u32) -> Option<f64> {
    const USER: usize = 14;
    const SYSTEM: usize = 15;
    Some((ticks(id, USER)? + ticks(id, SYSTEM)?) / TICKS_PER_SECOND)
}

/// Returns the start time of a process, in seconds since the Unix epoch.
fn started(id: u32) -> Option<f64> {
    /// Field number of the start time, which is measured in ticks since boot.
    const START: usize = 22;
    let booted = number(&fs::read_to_string("/proc/stat").ok()?, "btime")?;
    Some(booted as f64 + ticks(id, START)? / TICKS_PER_SECOND)
}

/// Reads a field of `/proc/ID/stat`, numbered as in proc(5).
fn ticks(id: u32, field: usize) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    // The second field is the command name in parentheses, which may contain any character.
    text.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse().ok()
}

fn kilobytes(text: &str, key: &str) -> Option<u64> {
    number(text, key).map(|kib| kib * 1024)
}

/// Returns the first number on the line that starts with `key`.
fn number(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn numbers_from_the_kernel() {
        assert_eq!(kilobytes("VmPeak:\t 9 kB\nVmHWM:\t    2048 kB\n", "VmHWM:"), Some(2048 * 1024));
        assert_eq!(kilobytes("x: y", "VmHWM:"), None);
        assert_eq!(number("Max open files   1024   4096   files", "Max open files"), Some(1024));
        assert_eq!(number("Max open files   unlimited   unlimited   files", "Max open files"), None);
    }

    #[test]
    fn this_process_is_known() {
        let me = std::process::id();
        assert!(available_memory().unwrap() > 0);
        let resident = resident_memory(me).unwrap();
        // The kernel's counters can lag by a few pages per CPU.
        assert!(resident > 100_000 && peak_memory(me).unwrap() > resident / 2);
        let before = cpu_seconds(me).unwrap();
        let busy = std::time::Instant::now();
        while busy.elapsed().as_millis() < 300 {}
        assert!(cpu_seconds(me).unwrap() > before);
        let _held = fs::File::open("/proc/self/stat").unwrap();
        let usage = ResourceUsage::of_this_process();
        assert!(usage.open_files.unwrap() > 3 && usage.open_files_max.unwrap() > 3, "{usage:?}");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - usage.started_s.unwrap();
        assert!((-2.0..3_600.0).contains(&age), "{age}");
    }

    #[test]
    fn the_limit_of_an_ancestor_applies_in_both_cgroup_versions() {
        let root = std::env::temp_dir().join(format!("starling-cgroups-{}", std::process::id()));
        for (file, limit) in [
            ("pod/memory.max", "700"),
            ("pod/app/memory.max", "max"),
            ("memory/job/memory.limit_in_bytes", "500"),
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), limit).unwrap();
        }
        let limits =
            ["0::/pod/app", "5:cpu:/pod\n4:memory:/job/step", "0::/"].map(|own| cgroup_limit(&root, own));
        fs::remove_dir_all(root).unwrap();
        assert_eq!(limits, [Some(700), Some(500), None]);
    }
}
