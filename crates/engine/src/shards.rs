//! Splits a batch into shards and runs them on the model's threads.
//!
//! The split depends only on the batch size. Each shard is computed by one thread with single-threaded
//! kernels, and the results are accumulated in shard order. The number of threads therefore affects speed but
//! never the result.

use super::{
    EngineError,
    buffer::PooledBuffer,
    cuda::{DeviceArray, DeviceBatch},
    tensor::Tensor,
};
use algorithms::local::{OneThread, StepExecutor, StepTask};
use rayon::{ThreadPool, ThreadPoolBuilder};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Minimum number of elements for which parallel work pays off. Below it, waking the threads takes longer
/// than the work.
const WORTH: usize = 1_024 * 1_024;

/// A run of consecutive examples of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchShard<'a> {
    /// Number of examples.
    pub(super) size: usize,
    /// The examples' dense inputs. Empty for text.
    pub(super) dense: &'a [f32],
    /// The examples' token ids. Empty unless the data is text.
    pub(super) tokens: &'a [u32],
    /// One label per prediction.
    pub(super) labels: &'a [u32],
    /// The batch in GPU memory, if any. The slices are then empty.
    pub(super) device: Option<&'a DeviceBatch>,
}

/// Token ids in host or GPU memory.
#[derive(Debug, Clone, Copy)]
pub(super) enum TokenInput<'a> {
    Host(&'a [u32]),
    Device(&'a DeviceArray),
}

impl<'a> BatchShard<'a> {
    /// Returns the inputs as a matrix with rows of `width`.
    pub(super) fn rows(&self, width: usize) -> Result<Tensor, EngineError> {
        match self.device {
            Some(feed) => feed.rows(self.size, width),
            None => Ok(Tensor::new(PooledBuffer::copy(self.dense), &[self.size, width])),
        }
    }

    /// Returns the token ids of a text shard.
    pub(super) fn characters(&self) -> TokenInput<'a> {
        match self.device {
            Some(feed) => TokenInput::Device(feed.inputs()),
            None => TokenInput::Host(self.tokens),
        }
    }

    /// Splits the shard into its examples.
    pub(super) fn examples(self) -> impl Iterator<Item = BatchShard<'a>> {
        let part = move |length: usize, i: usize| length / self.size * i..length / self.size * (i + 1);
        (0..self.size).map(move |i| Self {
            size: 1,
            dense: &self.dense[part(self.dense.len(), i)],
            tokens: &self.tokens[part(self.tokens.len(), i)],
            labels: &self.labels[part(self.labels.len(), i)],
            device: None,
        })
    }
}

/// Splits `batch` examples into the fewest shards of at most `largest`, with nearly equal sizes.
pub(super) fn sizes(batch: usize, largest: usize) -> impl Iterator<Item = usize> {
    let count = batch.div_ceil(largest);
    (0..count).map(move |i| batch * (i + 1) / count - batch * i / count)
}

/// The thread pool of one model.
#[derive(Debug)]
pub(super) struct ShardRunner {
    /// `None` means that all work runs on the caller's thread.
    pool: Option<ThreadPool>,
}

/// Buffers out-of-order shard results, so that they are consumed in order.
struct OrderedAccumulator<T, F> {
    next: usize,
    waiting: BTreeMap<usize, T>,
    consume: F,
    failed: Option<EngineError>,
}

impl<T, F: FnMut(T) -> Result<(), EngineError>> OrderedAccumulator<T, F> {
    fn arrive(&mut self, index: usize, result: Result<T, EngineError>) {
        match result {
            Ok(value) => {
                self.waiting.insert(index, value);
            }
            Err(error) => self.failed = Some(error),
        }
        while self.failed.is_none() {
            let Some(value) = self.waiting.remove(&self.next) else { break };
            self.next += 1;
            self.failed = (self.consume)(value).err();
        }
    }
}

impl ShardRunner {
    /// Creates a runner with `threads` threads, treating 0 as 1. If threads cannot be spawned, it uses the
    /// caller's thread, which is slower but gives the same results.
    pub(super) fn new(threads: usize) -> Self {
        let build = || ThreadPoolBuilder::new().num_threads(threads).thread_name(|i| format!("engine-{i}"));
        let pool = (threads > 1).then(|| build().build());
        let pool = pool.and_then(|pool| {
            pool.inspect_err(
                |error| tracing::warn!(%error, "cannot start the engine's threads; training on one thread"),
            )
            .ok()
        });
        Self { pool }
    }

    /// Number of threads.
    pub(super) fn threads(&self) -> usize {
        self.pool.as_ref().map_or(1, ThreadPool::current_num_threads)
    }

    /// Splits `to` into blocks of rows of `width`, and calls `write` with each block and its row range. Large
    /// outputs are written in parallel.
    pub(super) fn split(
        &self,
        to: &mut [f32],
        width: usize,
        write: impl Fn(Range<usize>, &mut [f32]) + Sync,
    ) {
        let rows = to.len() / width.max(1);
        let Some(pool) = self.pool.as_ref().filter(|_| to.len() >= WORTH) else { return write(0..rows, to) };
        let some = rows.div_ceil(pool.current_num_threads());
        let write = &write;
        pool.scope(|scope| {
            for (i, to) in to.chunks_mut(some * width).enumerate() {
                scope.spawn(move |_| write(i * some..i * some + to.len() / width, to));
            }
        });
    }

    /// Runs the tasks in any order, in parallel if there is a pool.
    pub(super) fn each(&self, tasks: Vec<StepTask<'_>>) {
        let Some(pool) = &self.pool else { return OneThread.run(tasks) };
        pool.scope(|scope| {
            for task in tasks {
                scope.spawn(|_| task());
            }
        });
    }

    /// Computes `step` for every shard and passes the results to `fold` in shard order.
    pub(super) fn run<T: Send>(
        &self,
        shards: Vec<BatchShard<'_>>,
        step: impl Fn(BatchShard<'_>) -> Result<T, EngineError> + Sync,
        mut fold: impl FnMut(T) -> Result<(), EngineError> + Send,
    ) -> Result<(), EngineError> {
        let Some(pool) = self.pool.as_ref().filter(|_| shards.len() > 1) else {
            return shards.into_iter().try_for_each(|shard| fold(step(shard)?));
        };
        let state =
            Mutex::new(OrderedAccumulator { next: 0, waiting: BTreeMap::new(), consume: fold, failed: None });
        let taken = AtomicUsize::new(0);
        let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
        pool.scope(|scope| {
            for _ in 0..pool.current_num_threads().min(shards.len()) {
                scope.spawn(|_| {
                    loop {
                        let index = taken.fetch_add(1, Ordering::Relaxed);
                        let Some(&shard) = shards.get(index) else { break };
                        let result = step(shard);
                        lock().arrive(index, result);
                    }
                });
            }
        });
        match state.into_inner().unwrap_or_else(PoisonError::into_inner).failed {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
