//! Memory, processor time and open files of a process.

pub(crate) use page::process::{available_memory, cpu_seconds, open_files, peak_memory, resident_memory};

/// Resets this process's [`peak_memory`] to its current memory use, if the kernel supports that.
pub(crate) fn reset_peak_memory() {
    // If the reset fails, the peak covers the whole process lifetime, so it can only be an overestimate.
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}
