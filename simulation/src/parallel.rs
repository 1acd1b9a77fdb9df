//! An order-preserving parallel map, whose results do not depend on the number of threads.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

/// Computes `work(0)` to `work(count - 1)` on at most `threads` threads, and returns the results in order.
/// Zero threads means one.
///
/// # Panics
/// Panics if `work` panics.
pub fn parallel_map<T: Send>(threads: usize, count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    if threads <= 1 || count <= 1 {
        return (0..count).map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let done = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..threads.min(count) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= count {
                        break;
                    }
                    let result = work(index);
                    done.lock().unwrap_or_else(PoisonError::into_inner).insert(index, result);
                }
            });
        }
    });
    done.into_inner().unwrap_or_else(PoisonError::into_inner).into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_do_not_depend_on_thread_count() {
        for threads in [0, 1, 3, 50] {
            assert!(parallel_map(threads, 20, |i| i * i).into_iter().eq((0..20).map(|i| i * i)));
        }
        assert!(parallel_map(4, 0, |i| i).is_empty());
    }
}
