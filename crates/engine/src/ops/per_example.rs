//! Stores per-example gradients until their clipping factors are known.
//!
//! DP-SGD bounds each example's contribution to the sum. The bound is exact only if the vector that is added
//! is the one whose norm was measured. Recomputing one product over all scaled examples would sum in a
//! different order. If many of an example's terms cancel, the rounding error could then far exceed its
//! measured norm.

use super::sum_of_squares;
use crate::buffer::PooledBuffer;
use kernels::simd::vectorised;

/// Number of output elements accumulated at a time, chosen to stay in the L1 cache.
const BLOCK: usize = 2_048;

/// One vector per example, concatenated.
#[derive(Debug)]
pub(super) struct PerExampleGradients {
    values: PooledBuffer,
    length: usize,
}

impl PerExampleGradients {
    /// Creates a zero vector of `length` for each example.
    pub(super) fn zeros(examples: usize, length: usize) -> Self {
        Self { values: PooledBuffer::zeros(examples * length), length }
    }

    /// Iterates mutably over the gradient of each example.
    pub(super) fn each(&mut self) -> impl Iterator<Item = &mut [f32]> {
        self.values.chunks_exact_mut(self.length)
    }

    /// Squared norms of the examples' vectors.
    pub(super) fn squares(&self) -> impl Iterator<Item = f64> {
        self.values.chunks_exact(self.length).map(sum_of_squares)
    }

    /// Returns the sum of the vectors, each scaled by its factor, added in example order.
    pub(super) fn weighted(&self, factors: &[f32]) -> PooledBuffer {
        let mut sum = PooledBuffer::zeros(self.length);
        vectorised(
            #[inline(always)]
            || {
                for (block, sum) in sum.chunks_mut(BLOCK).enumerate() {
                    for (vector, &factor) in self.values.chunks_exact(self.length).zip(factors) {
                        for (sum, &value) in sum.iter_mut().zip(&vector[block * BLOCK..]) {
                            *sum += factor * value;
                        }
                    }
                }
            },
        );
        sum
    }
}
