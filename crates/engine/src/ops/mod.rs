//! The CPU kernels for the forward and backward pass of each layer.
//!
//! Every kernel is single-threaded and sums in a fixed order, so results are bit-for-bit reproducible.
//! Parallelism is handled by `shards.rs`. Images are stored channels-last, which makes pixel rows contiguous
//! for the matrix product at any batch size.

#![allow(clippy::inline_always, reason = "must be inlined into `vectorised` to use wide SIMD")]

pub(super) mod activation;
pub(super) mod attention;
pub(super) mod conv;
pub(super) mod embedding;
pub(super) mod linear;
pub(super) mod loss;
pub(super) mod lstm;
pub(super) mod norm;
pub(super) mod patches;
mod per_example;
pub(super) mod pool;
#[cfg(test)]
pub(super) mod testing;
mod winograd;

use super::buffer::PooledBuffer;
use kernels::simd::vectorised;
pub(crate) use kernels::{gemm, math};

/// Applies a ReLU in place.
#[inline(always)]
fn rectify(values: &mut [f32]) {
    for v in values {
        *v = v.max(0.0);
    }
}

/// Backpropagates through a ReLU by zeroing the gradient wherever `result` is not positive.
fn rectify_gradient(gradient: &mut [f32], result: &[f32]) {
    vectorised(
        #[inline(always)]
        || {
            for (g, &r) in gradient.iter_mut().zip(result) {
                *g = if r > 0.0 { *g } else { 0.0 };
            }
        },
    );
}

/// Adds `values` to `sum`.
pub(super) fn add(sum: &mut [f32], values: &[f32]) {
    vectorised(
        #[inline(always)]
        || {
            for (sum, value) in sum.iter_mut().zip(values) {
                *sum += value;
            }
        },
    );
}

/// Adds to `sums` the rows of `matrix`, top to bottom.
fn add_rows(sums: &mut [f32], matrix: &[f32]) {
    vectorised(
        #[inline(always)]
        || {
            for row in matrix.chunks_exact(sums.len()) {
                for (sum, &value) in sums.iter_mut().zip(row) {
                    *sum += value;
                }
            }
        },
    );
}

/// Column sums of a matrix with rows of `width`.
fn column_sums(matrix: &[f32], width: usize) -> PooledBuffer {
    let mut sums = PooledBuffer::zeros(width);
    add_rows(&mut sums, matrix);
    sums
}

/// Returns the sum of squares in f64. The square of an f32 cannot overflow or underflow in f64, and the sum
/// for any layer is accurate to 1e-10.
pub(super) fn sum_of_squares(values: &[f32]) -> f64 {
    vectorised(
        #[inline(always)]
        || {
            let mut lanes = [0.0f64; 16];
            let (chunks, rest) = values.as_chunks::<16>();
            for chunk in chunks {
                for (lane, &v) in lanes.iter_mut().zip(chunk) {
                    *lane += f64::from(v) * f64::from(v);
                }
            }
            for (lane, &v) in lanes.iter_mut().zip(rest) {
                *lane += f64::from(v) * f64::from(v);
            }
            lanes.iter().sum()
        },
    )
}

/// Scales each example's share of `values` by its factor.
fn scale_examples(values: &mut [f32], factors: &[f32]) {
    let share = values.len() / factors.len().max(1);
    for (values, factor) in values.chunks_exact_mut(share.max(1)).zip(factors) {
        for v in values {
            *v *= factor;
        }
    }
}
