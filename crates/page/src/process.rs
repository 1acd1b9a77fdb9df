//! Memory, processor time and open files of a process, as Linux tells them under `/proc`.

use std::{fs, path::Path};

/// Linux counts times in these (`USER_HZ`), whatever its own clock.
const TICKS_PER_SECOND: f64 = 100.0;

/// Resources that a process uses; `None` where the kernel does not say.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// Resident memory in bytes.
    pub resident_bytes: Option<u64>,
    /// Processor seconds, user and system, of all threads.
    pub cpu_seconds: Option<f64>,
    /// Open files.
    pub open_files: Option<usize>,
    /// Files that the process may have open.
    pub open_files_max: Option<u64>,
    /// Start of the process, in seconds since 1970.
    pub started_s: Option<f64>,
}

impl Usage {
    /// Resources of the process that asks.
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

/// Largest resident memory of a process so far, in bytes (`VmHWM`); `None` where the kernel does not
/// say.
pub fn peak_memory(id: u32) -> Option<u64> {
    kilobytes(&fs::read_to_string(format!("/proc/{id}/status")).ok()?, "VmHWM:")
}

/// Resident memory of a process, in bytes; `None` where the kernel does not say.
pub fn resident_memory(id: u32) -> Option<u64> {
    kilobytes(&fs::read_to_string(format!("/proc/{id}/status")).ok()?, "VmRSS:")
}

/// Memory that new processes can have without swapping, in bytes.
pub fn available_memory() -> Option<u64> {
    kilobytes(&fs::read_to_string("/proc/meminfo").ok()?, "MemAvailable:")
}

/// Bytes that this process may use: the least limit of its control groups, or the machine's memory.
pub fn memory_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let root = Path::new("/sys/fs/cgroup");
    let folder = root.join(own);
    let files = folder
        .ancestors()
        .take_while(|folder| folder.starts_with(root))
        .map(|folder| folder.join("memory.max"));
    // The second version of control groups, then the first.
    let files = files.chain([root.join("memory/memory.limit_in_bytes")]);
    let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| kilobytes(&text, "MemTotal:"));
    limits.chain(machine).min()
}

/// Open files of a process; `None` where the kernel does not say.
pub fn open_files(id: u32) -> Option<usize> {
    Some(fs::read_dir(format!("/proc/{id}/fd")).ok()?.count())
}

/// Files that a process may have open; `None` where there is no limit.
fn open_files_max(id: u32) -> Option<u64> {
    number(&fs::read_to_string(format!("/proc/{id}/limits")).ok()?, "Max open files")
}

/// Processor seconds of a process so far, user and system, all threads; `None` where the kernel does
/// not say.
pub fn cpu_seconds(id: u32) -> Option<f64> {
    const USER: usize = 14;
    const SYSTEM: usize = 15;
    Some((ticks(id, USER)? + ticks(id, SYSTEM)?) / TICKS_PER_SECOND)
}

/// Start of a process, in seconds since 1970.
fn started(id: u32) -> Option<f64> {
    /// Counted from the start of the machine.
    const START: usize = 22;
    let booted = number(&fs::read_to_string("/proc/stat").ok()?, "btime")?;
    Some(booted as f64 + ticks(id, START)? / TICKS_PER_SECOND)
}

/// A field of `/proc/ID/stat`, by its number in the manual.
fn ticks(id: u32, field: usize) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    // The name of the program, the second field, stands in parentheses and may hold anything.
    text.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse().ok()
}

fn kilobytes(text: &str, key: &str) -> Option<u64> {
    number(text, key).map(|kib| kib * 1024)
}

/// The first number after a key at the beginning of a line.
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
        // The kernel's counters lag behind by some pages for each processor.
        assert!(resident > 100_000 && peak_memory(me).unwrap() > resident / 2);
        let before = cpu_seconds(me).unwrap();
        let busy = std::time::Instant::now();
        while busy.elapsed().as_millis() < 300 {}
        assert!(cpu_seconds(me).unwrap() > before);
        let _held = fs::File::open("/proc/self/stat").unwrap();
        let usage = Usage::of_this_process();
        assert!(usage.open_files.unwrap() > 3 && usage.open_files_max.unwrap() > 3, "{usage:?}");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - usage.started_s.unwrap();
        assert!((-2.0..3_600.0).contains(&age), "{age}");
    }
}
