//! How the allocator of the C library keeps memory, for processes that live for weeks.
//!
//! It makes up to eight arenas a core. Each keeps what its threads once had at most, so that memory
//! creeps up for hundreds of rounds until every arena has seen every burst.
//!
//! Vectors of a model's size come from the system, with a fault for every 4 KiB of them: a quarter of the time in which a
//! worker masks an update. They ask for huge pages, as NumPy's arrays do, since many systems give those only to
//! memory that asks.

/// Size from which buffers come from the system and go back to it, in fresh pages each time.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MAPPED_BYTES: i32 = 8 << 20;

/// Takes effect for allocations from here on: called before any thread is started. An operator who sets
/// `GLIBC_TUNABLES` or `MALLOC_ARENA_MAX` knows better.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code, reason = "mallopt takes two numbers and is called while there is one thread")]
pub(crate) fn settle() {
    /// Kept at the top of the heap rather than given back.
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

/// Does the work of [`settle`] for a process that makes vectors of one size over and over and then ends: one
/// heap, which gives nothing back. Fresh pages would cost more than what is computed in them.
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

/// Other C libraries have no such arenas.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn settle() {}

/// Other C libraries have no such heap.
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

    // SAFETY: every call goes to `System` as it is.
    unsafe impl GlobalAlloc for HugePages {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            unsafe { advised(System.alloc(layout), layout.size()) }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            unsafe { advised(System.alloc_zeroed(layout), layout.size()) }
        }

        unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
            unsafe { advised(System.realloc(block, layout, size), size) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            unsafe { System.dealloc(block, layout) }
        }
    }

    /// Asks for huge pages if a block is large. A kernel that has none refuses, which changes nothing.
    ///
    /// SAFETY: `block` is null, or a block that the C library has allocated.
    unsafe fn advised(block: *mut u8, size: usize) -> *mut u8 {
        if size >= super::MAPPED_BYTES as usize && !block.is_null() {
            // SAFETY: the caller's contract; the pages of a block are mapped.
            unsafe {
                // All pages of the block: a mapping that is advised in part becomes two, which `realloc` must copy.
                let before = block.addr() % libc::sysconf(libc::_SC_PAGESIZE) as usize;
                let length = before + libc::malloc_usable_size(block.cast());
                libc::madvise(block.wrapping_sub(before).cast(), length, libc::MADV_HUGEPAGE);
            }
        }
        block
    }

    #[test]
    fn a_large_vector_asks_for_huge_pages_also_when_it_has_grown() {
        if !std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
            return;
        }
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
