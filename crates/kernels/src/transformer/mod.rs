//! The CPU loops of pretrained transformers, on plain slices.
//!
//! Every kernel is single-threaded and sums in a fixed order. The loops are in this crate so that the
//! much larger `transformer` crate needs no optimisation in a development build. That crate tests each kernel
//! against a form composed of candle's operations.

pub mod activation;
pub mod attention;
pub mod decode;
pub mod format;
pub mod linear;
pub mod quantised;
pub mod random;
pub mod resample;
pub mod rowwise;

use crate::simd::vectorised;

/// A row-major matrix.
#[derive(Debug, Clone, Copy, Default)]
pub struct Matrix<'a> {
    /// The elements.
    pub values: &'a [f32],
    /// The number of rows.
    pub rows: usize,
    /// The number of columns.
    pub columns: usize,
}

impl<'a> Matrix<'a> {
    /// Returns the elements of one row.
    #[inline]
    pub fn row(self, index: usize) -> &'a [f32] {
        &self.values[index * self.columns..][..self.columns]
    }
}

/// Returns the element-wise sum.
pub fn add(a: &[f32], b: &[f32]) -> Vec<f32> {
    zip_map(a, b, |a, b| a + b)
}

/// Returns the element-wise product.
pub fn multiply(a: &[f32], b: &[f32]) -> Vec<f32> {
    zip_map(a, b, |a, b| a * b)
}

/// Returns `f` of each pair of elements.
#[inline(always)]
fn zip_map(a: &[f32], b: &[f32], f: impl Fn(f32, f32) -> f32) -> Vec<f32> {
    // `collect` would not be inlined into `vectorised`. Each piece is still in the L1 cache after its copy.
    const PIECE: usize = 1_024;
    let mut result = Vec::with_capacity(a.len());
    vectorised(
        #[inline(always)]
        || {
            for (index, (a, b)) in a.chunks(PIECE).zip(b.chunks(PIECE)).enumerate() {
                result.extend_from_slice(a);
                for (a, &b) in result[index * PIECE..].iter_mut().zip(b) {
                    *a = f(*a, b);
                }
            }
        },
    );
    result
}
