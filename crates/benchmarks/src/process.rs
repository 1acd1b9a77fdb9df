//! Memory, processor time and open files of a process.

pub(crate) use page::process::{available_memory, cpu_seconds, open_files, peak_memory, resident_memory};

/// Lets this process' [`peak_memory`] start again at its present size, where the kernel can.
pub(crate) fn forget_peak() {
    // Without it the peak is that of the whole life: too large, never too small.
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}
