//! Divides a batch among threads so that results are equal on any number of them.
//!
//! A *shard* is a group of examples whose gradient is summed together. Shards depend only on the examples'
//! lengths, and their results are combined in order. A *pass* computes several consecutive shards at once, so
//! the weights are read less often. Passes do depend on the number of threads. They cannot change a result,
//! because the kernels compute each row independently of the other examples, and sum over rows only within a
//! shard. That holds for the fused CPU kernels. A GPU uses one thread.

use crate::Result;
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Each shard of a pass has its own gradient, so this number bounds their memory.
pub(crate) const MAX_SHARDS_PER_PASS: usize = 8;

/// The indices of a shard's examples in the batch.
pub(crate) type Shard = Range<usize>;

/// The sizes of shards and passes, in rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizes {
    /// A shard is closed once it has this many rows.
    pub(crate) shard: usize,
    /// Shards are computed together as long as they have at most this many rows.
    pub(crate) pass: usize,
}

impl Sizes {
    /// With smaller shards, reading the weights takes longer than using them. Larger passes overflow the
    /// cache.
    pub(crate) const CPU: Self = Self { shard: 120, pass: 320 };
    pub(crate) const GPU: Self = Self { shard: 2_048, pass: 2_048 };

    /// Returns a bound on the rows of a pass whose examples have at most `longest` rows.
    pub(crate) fn max_rows(self, longest: usize) -> usize {
        self.pass.max(self.shard + longest)
    }

    /// Groups examples with the given numbers of `rows` into shards, and those into passes for `threads`
    /// threads.
    pub(crate) fn divide(self, rows: &[usize], threads: usize) -> Vec<Vec<Shard>> {
        let limit = self.pass.min(rows.iter().sum::<usize>().div_ceil(threads.max(1)));
        let mut passes: Vec<Vec<Shard>> = Vec::new();
        let (mut start, mut shard_rows, mut pass_rows) = (0, 0, 0);
        for (index, count) in rows.iter().enumerate() {
            shard_rows += count;
            if shard_rows < self.shard && index + 1 < rows.len() {
                continue;
            }
            let shard = start..index + 1;
            match passes.last_mut() {
                Some(pass) if pass.len() < MAX_SHARDS_PER_PASS && pass_rows + shard_rows <= limit => {
                    pass.push(shard);
                    pass_rows += shard_rows;
                }
                _ => {
                    passes.push(vec![shard]);
                    pass_rows = shard_rows;
                }
            }
            (start, shard_rows) = (index + 1, 0);
        }
        passes
    }
}

/// Results that wait for their predecessors.
struct Queue<T, F> {
    waiting: BTreeMap<usize, Result<T>>,
    next: usize,
    combine: F,
    outcome: Result<()>,
}

/// Calls `compute` for each pass on up to `threads` threads, and `combine` with the results in order.
pub(crate) fn run<T: Send>(
    passes: &[Vec<Shard>],
    threads: usize,
    compute: &(dyn Fn(&[Shard]) -> Result<T> + Sync),
    combine: &mut (dyn FnMut(T) + Send),
) -> Result<()> {
    let started = AtomicUsize::new(0);
    let queue = Mutex::new(Queue { waiting: BTreeMap::new(), next: 0, combine, outcome: Ok(()) });
    let work = || {
        loop {
            let index = started.fetch_add(1, Ordering::Relaxed);
            let Some(pass) = passes.get(index) else { return };
            let result = compute(pass);
            let queue = &mut *lock(&queue);
            queue.waiting.insert(index, result);
            while queue.outcome.is_ok()
                && let Some(result) = queue.waiting.remove(&queue.next)
            {
                queue.outcome = result.map(&mut queue.combine);
                queue.next += 1;
            }
            if queue.outcome.is_err() {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads.min(passes.len()) {
            // If the system refuses a thread, the others do its work.
            drop(std::thread::Builder::new().spawn_scoped(scope, work));
        }
        work();
    });
    queue.into_inner().unwrap_or_else(PoisonError::into_inner).outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn threads_change_the_passes_but_not_the_shards() {
        let (sizes, rows) = (Sizes { shard: 10, pass: 40 }, [5, 5, 30, 0, 2]);
        let lengths = |threads| sizes.divide(&rows, threads).iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!((lengths(1), lengths(2)), (vec![2, 1], vec![1, 1, 1]));
        for threads in 0..5 {
            assert_eq!(sizes.divide(&rows, threads).concat(), [0..2, 2..3, 3..5]);
        }
        assert!(sizes.divide(&[], 1).is_empty());
    }

    #[test]
    fn results_are_combined_in_order_up_to_the_first_error() {
        let passes = Sizes { shard: 1, pass: 1 }.divide(&[1; 50], 4);
        let compute = |pass: &[Shard]| match pass[0].start {
            index @ 40.. => Err(Error::Compute(index.to_string())),
            index => Ok(index),
        };
        let mut seen = Vec::new();
        let error = run(&passes, 4, &compute, &mut |index| seen.push(index)).unwrap_err();
        assert!(error.to_string().ends_with("40"), "{error}");
        assert_eq!(seen, (0..40).collect::<Vec<_>>());
    }
}
