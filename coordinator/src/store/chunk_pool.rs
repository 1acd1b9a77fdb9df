//! A pool of chunk-sized buffers for downloads, which avoids the page faults of a fresh allocation per chunk.

use bytes::Bytes;
use proto::limits::CHUNK_BYTES;
use std::sync::{Arc, Mutex, PoisonError};

/// The maximum number of pooled buffers. Further buffers are allocated and freed as needed.
const KEPT: usize = 32;

/// The buffers that are not in use.
#[derive(Debug, Default)]
pub(super) struct ChunkPool(Mutex<Vec<Box<[u8]>>>);

/// A buffer that returns to its pool when dropped.
struct PooledChunk {
    buffer: Box<[u8]>,
    size: usize,
    pool: Arc<ChunkPool>,
}

impl ChunkPool {
    /// Returns `size` bytes, at most one chunk, that `fill` has written into a pooled buffer.
    pub(super) fn fill<E>(
        self: &Arc<Self>,
        size: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Bytes, E> {
        let spare = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let buffer = spare.unwrap_or_else(|| vec![0; CHUNK_BYTES].into());
        let mut lent = PooledChunk { buffer, size, pool: Arc::clone(self) };
        fill(&mut lent.buffer[..size])?;
        Ok(Bytes::from_owner(lent))
    }
}

impl AsRef<[u8]> for PooledChunk {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.size]
    }
}

impl Drop for PooledChunk {
    fn drop(&mut self) {
        let mut spare = self.pool.0.lock().unwrap_or_else(PoisonError::into_inner);
        if spare.len() < KEPT {
            spare.push(std::mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_and_bytes_in_use_do_not_change() {
        let pool = Arc::new(ChunkPool::default());
        let fill = |value: u8, size| {
            let filled = pool.fill(size, |buffer| {
                buffer.fill(value);
                Ok::<_, ()>(())
            });
            filled.unwrap()
        };
        let first = fill(1, 10);
        let second = fill(2, 5);
        assert_eq!((first.as_ref(), second.as_ref()), ([1; 10].as_slice(), [2; 5].as_slice()));
        let at = second.as_ptr();
        drop(second);
        let third = fill(3, 7);
        assert_eq!((third.as_ptr(), third.len()), (at, 7));
        assert_eq!(first.as_ref(), [1; 10]);
        assert_eq!(pool.fill(1, |_| Err(())), Err(()));
        assert_eq!(pool.0.lock().unwrap().len(), 1, "also after a failure");
    }
}
