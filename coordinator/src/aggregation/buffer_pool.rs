//! A pool of vector buffers that a run reuses across uploads and rounds, because faulting in fresh pages
//! costs more than receiving the data.
//!
//! Payloads, the loaded model and the mean share the pool. It is freed when no round is open.

use platform::sync::lock;
use std::sync::{Mutex, MutexGuard};

/// Spare buffers, at most as many as the number of concurrent uploads.
#[derive(Debug)]
pub(crate) struct BufferPool {
    spare: Mutex<Vec<Vec<f32>>>,
    most: usize,
}

impl BufferPool {
    /// Creates a pool that keeps at most `most` buffers.
    pub(crate) fn new(most: usize) -> Self {
        Self { spare: Mutex::default(), most }
    }

    /// Returns whether the pool holds only one buffer, which means that the operator prefers low memory use
    /// to speed.
    pub(crate) fn is_scarce(&self) -> bool {
        self.most == 1
    }

    /// Returns a buffer of this length with arbitrary contents.
    pub(crate) fn take(&self, length: usize) -> Vec<f32> {
        match self.spare().pop() {
            Some(mut used) if used.capacity() >= length => {
                used.resize(length, 0.0);
                used
            }
            _ => vec![0.0; length],
        }
    }

    /// Returns a buffer to the pool for a later [`Self::take`].
    pub(crate) fn give(&self, vector: Vec<f32>) {
        let mut spare = self.spare();
        if spare.len() < self.most {
            spare.push(vector);
        }
    }

    /// Frees all spare buffers.
    pub(crate) fn clear(&self) {
        *self.spare() = Vec::new();
    }

    fn spare(&self) -> MutexGuard<'_, Vec<Vec<f32>>> {
        lock(&self.spare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffers_have_the_requested_length() {
        let buffers = BufferPool::new(1);
        let given = vec![1.0; 10];
        let at = given.as_ptr();
        buffers.give(given);
        buffers.give(vec![2.0; 99]);
        let taken = buffers.take(7);
        assert_eq!((taken.len(), taken.as_ptr()), (7, at), "one is kept, the second was dropped");
        buffers.give(taken);
        assert_eq!(buffers.take(11).len(), 11, "a short one is of no use");
        buffers.give(vec![0.0; 5]);
        buffers.clear();
        assert!(buffers.spare().is_empty());
    }
}
