//! Tunes the glibc allocator for processes that run for weeks.
//!
//! By default, glibc creates up to eight arenas per core, and each arena keeps its peak size. Memory
//! therefore grows for hundreds of rounds, until every arena has seen every burst.
//!
//! Model-sized vectors are mapped from the kernel, with one page fault per 4 KiB. These faults take a quarter
//! of the time that a worker needs to mask an update. Large allocations therefore request huge pages, as
//! NumPy does, because many systems only provide them on request.

/// Size in bytes from which allocations are mapped from the kernel and unmapped when freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MAPPED_BYTES: i32 = 8 << 20;

/// Tunes the allocator for later allocations. Call this before starting any thread. Does nothing if
/// `GLIBC_TUNABLES` or `MALLOC_ARENA_MAX` is set.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code, reason = "mallopt takes two numbers and is called while there is one thread")]
pub(crate) fn settle() {
    /// Free bytes kept at the top of the heap instead of being returned to the kernel.
    const KEPT_BYTES: i32 = 32 << 20;
    if ["GLIBC_TUNABLES", "MALLOC_ARENA_MAX"].iter().any(|name| std::env::var_os(name).is_some()) {
        return;
    }
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as i32);
    let arenas = (cores / 4).clamp(1, 8);
    let options = [
        (libc::M_ARENA_MAX, arenas),
        (libc::M_MMAP_THRESHOLD, MAPPED_BYTES),
        (libc::M_TRIM_THRESHOLD, KEPT_BYTES),
    ];
    for (option, value) in options {
        // SAFETY: no memory is passed, and no other thread runs yet.
        let taken = unsafe { libc::mallopt(option, value) };
        debug_assert_eq!(taken, 1, "glibc knows option {option}");
    }
}

/// Like [`settle`], for a short-lived process that repeatedly allocates vectors of one size. Uses one heap
/// that never shrinks, because page faults would cost more than the computation.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code, reason = "as above")]
pub(crate) fn keep() {
    if ["GLIBC_TUNABLES", "MALLOC_ARENA_MAX"].iter().any(|name| std::env::var_os(name).is_some()) {
        return;
    }
    for (option, value) in
        [(libc::M_ARENA_MAX, 1), (libc::M_MMAP_THRESHOLD, i32::MAX), (libc::M_TRIM_THRESHOLD, i32::MAX)]
    {
        // SAFETY: as above. An older glibc that refuses so high a threshold keeps its own.
        let _ = unsafe { libc::mallopt(option, value) };
    }
}

/// Does nothing, because only glibc has these arena settings.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn settle() {}

/// Does nothing, because only glibc has these heap settings.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn keep() {}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code, reason = "the system's allocator does the work; advice changes no byte")]
mod huge {
    use std::alloc::{GlobalAlloc, Layout, System};

    /// The allocator of the C library, with huge pages for large blocks.
    struct HugePages;

    #[global_allocator]
    static ALLOCATOR: HugePages = HugePages;

    // SAFETY: every call is forwarded unchanged to `System`.
    unsafe impl GlobalAlloc for HugePages {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            unsafe { advise_huge_pages(System.alloc(layout), layout.size()) }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            unsafe { advise_huge_pages(System.alloc_zeroed(layout), layout.size()) }
        }

        unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
            unsafe { advise_huge_pages(System.realloc(block, layout, size), size) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            unsafe { System.dealloc(block, layout) }
        }
    }

    /// Requests huge pages for a large block. A kernel without huge pages rejects the request, which is
    /// harmless.
    ///
    /// SAFETY: `block` must be null or allocated by the C library.
    unsafe fn advise_huge_pages(block: *mut u8, size: usize) -> *mut u8 {
        if size >= super::MAPPED_BYTES as usize && !block.is_null() {
            // SAFETY: the caller's contract; the pages of a block are mapped.
            unsafe {
                // Advise every page of the block. A partly advised mapping is split in two, which forces
                // `realloc` to copy.
                let before = block.addr() % libc::sysconf(libc::_SC_PAGESIZE) as usize;
                let length = before + libc::malloc_usable_size(block.cast());
                libc::madvise(block.wrapping_sub(before).cast(), length, libc::MADV_HUGEPAGE);
            }
        }
        block
    }

    #[test]
    #[ignore = "needs transparent huge pages"]
    fn a_large_vector_asks_for_huge_pages_also_when_it_has_grown() {
        let mut vector = vec![1_u8; 100];
        for size in [40 << 20, 90 << 20] {
            vector.resize(size, 2);
            let last = vector.as_ptr().addr() + size - 1;
            let holds = |line: &str| {
                let (low, high) = line.split(' ').next()?.split_once('-')?;
                Some(
                    (usize::from_str_radix(low, 16).ok()?..usize::from_str_radix(high, 16).ok()?)
                        .contains(&last),
                )
            };
            let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
            let mut lines = maps.lines().skip_while(|line| holds(line) != Some(true));
            let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
            assert!(flags.contains(" hg"), "{flags}");
        }
    }
}
