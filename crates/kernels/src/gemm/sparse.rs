//! Matrix products whose left operand is mostly zeros, such as the gradient after a ReLU.
//!
//! Each output row is a weighted sum of the right operand's rows with non-zero coefficients. A strip of the
//! output row stays in registers, and the same strip of the right operand in the L1 cache. A term therefore
//! costs little more than in the dense kernel. The non-zero terms are summed in the same order as in the
//! dense product.

#![allow(unsafe_code, reason = "a matrix kernel; `new` and `multiply` check every bound")]

use super::{
    tile::{BEST, MicroKernel},
    vector::{SimdVector, prefetch},
};
use crate::vector::is_finite;
use crate::{
    buffer::{LINE, PooledBuffer},
    simd::vectorised,
};
use std::ops::Range;

/// Maximum width of a strip, in elements.
const WIDEST: usize = 128;
/// Maximum width of a strip, in registers.
const REGISTERS: usize = 12;
/// Maximum depth. Each term needs one bit of a mask, and a strip of the right operand must fit in the L1
/// cache.
const DEEPEST: usize = u64::BITS as usize;
/// Maximum fraction of non-zero coefficients for which the sparse product is used.
const DENSEST: f32 = 0.625;
/// Prefetch distance for the output, in rows.
const AHEAD: usize = 2;

/// The operands of `leftᵀ · right`, for a `left` that is sparse enough to skip its zeros.
#[derive(Debug)]
pub struct SparseProduct<'a> {
    left: &'a [f32],
    right: &'a [f32],
    columns: usize,
    /// For each output row, a bit mask of its non-zero coefficients.
    terms: Vec<u64>,
}

/// One call of the kernel: a strip of consecutive rows of the result.
#[derive(Debug)]
pub(super) struct SparseStrip<'a> {
    /// The bit mask of non-zero terms for each row.
    terms: &'a [u64],
    /// The left operand, starting at the first row's coefficient, with row stride `left_stride`.
    left: &'a [f32],
    left_stride: usize,
    /// Pointers to the strip in each row of the right operand. Pointers are used because an indexed load
    /// costs an extra micro-op on Intel cores.
    right: [*const f32; DEEPEST],
    /// Width, in registers.
    pub(super) registers: usize,
    /// The output, starting at the strip's first column, with row stride `stride`.
    result: &'a mut [f32],
    stride: usize,
}

impl<'a> SparseProduct<'a> {
    /// Prepares a product with a `rows` × `columns` result. Returns `None` if the dense product is faster.
    /// Also returns `None` if `right` is not finite, because skipping zero times infinity would lose a NaN.
    ///
    /// # Panics
    /// Panics if the operands differ in depth.
    pub fn new(left: &'a [f32], right: &'a [f32], [rows, columns]: [usize; 2]) -> Option<Self> {
        assert_eq!(left.len() * columns, right.len() * rows, "the inner dimensions differ");
        if left.is_empty() || columns < WIDEST || right.len() > DEEPEST * columns {
            return None;
        }
        let terms = nonzeros(left, rows);
        let count: usize = terms.iter().map(|bits| bits.count_ones() as usize).sum();
        let pays = count as f32 <= DENSEST * left.len() as f32;
        (pays && is_finite(right)).then_some(Self { left, right, columns, terms })
    }

    /// Writes the given `rows` of the product to `to`.
    pub fn write(&self, rows: Range<usize>, to: &mut [f32]) {
        self.multiply(*BEST, rows, to);
    }

    fn multiply(&self, kernel: MicroKernel, rows: Range<usize>, to: &mut [f32]) {
        let Self { left, right, columns, .. } = *self;
        assert_eq!(to.len(), rows.len() * columns, "the destination has the wrong size");
        let registers = registers(kernel, columns);
        let width = registers * kernel.lanes;
        let mut near = PooledBuffer::uninitialised(right.len() / columns * width);
        // The last strip ends with the row, and may write some columns a second time.
        for first in (0..columns).step_by(width).map(|first| first.min(columns - width)) {
            for (to, from) in near.chunks_exact_mut(width).zip(right.chunks_exact(columns)) {
                to.copy_from_slice(&from[first..][..width]);
            }
            let mut strip = SparseStrip {
                terms: &self.terms[rows.clone()],
                left: &left[rows.start..],
                left_stride: self.terms.len(),
                right: std::array::from_fn(|row| near.as_ptr().wrapping_add(row * width)),
                registers,
                result: to.get_mut(first..).unwrap_or_default(),
                stride: columns,
            };
            // SAFETY: the masks select only rows that both operands have, and `near` holds a strip of each.
            // The CPU supports the kernel.
            unsafe { (kernel.strip)(&mut strip) }
        }
    }
}

/// Returns, for each column of a matrix, a bit mask of the rows in which it is non-zero.
fn nonzeros(matrix: &[f32], columns: usize) -> Vec<u64> {
    let mut all = vec![0; columns];
    vectorised(
        #[inline(always)]
        || {
            for (row, values) in matrix.chunks_exact(columns).enumerate() {
                for (bits, value) in all.iter_mut().zip(values) {
                    *bits |= u64::from(*value != 0.0) << row;
                }
            }
        },
    );
    all
}

/// Returns the strip width in registers: the narrowest that still gives the fewest strips.
fn registers(kernel: MicroKernel, columns: usize) -> usize {
    let all = columns.div_ceil(kernel.lanes);
    let most = REGISTERS.min(WIDEST / kernel.lanes);
    all.div_ceil(all.div_ceil(most))
}

/// SAFETY: the contract of `MicroKernel::strip` must hold, with `N` registers.
#[inline(always)]
pub(super) unsafe fn compute<V: SimdVector, const N: usize>(strip: &mut SparseStrip<'_>) {
    let SparseStrip { terms, left, left_stride, stride, .. } = *strip;
    let width = N * V::LANES;
    for (i, (&(mut terms), row)) in terms.iter().zip(strip.result.chunks_mut(stride)).enumerate() {
        let row = row[..width].as_mut_ptr();
        for line in 0..=width / LINE {
            prefetch(row.wrapping_add(AHEAD * stride + line * LINE));
        }
        // SAFETY: the caller's contract; `row` is the start of `width` scalars.
        unsafe {
            let mut sums = [V::splat(0.0); N];
            while terms != 0 {
                let term = terms.trailing_zeros() as usize;
                terms &= terms - 1;
                let value = V::splat(*left.get_unchecked(term * left_stride + i));
                for (v, sum) in sums.iter_mut().enumerate() {
                    *sum = value.multiply_add(V::load(strip.right[term].add(v * V::LANES)), *sum);
                }
            }
            for (v, sum) in sums.into_iter().enumerate() {
                sum.store(row.add(v * V::LANES));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{MatrixView, OutputMatrix, product_with, tile::available},
        *,
    };
    use crate::testing::numbers;

    /// Returns pseudo-random numbers, about two thirds of which are zero.
    fn rectified(count: usize) -> Vec<f32> {
        numbers(count, 1).into_iter().map(|value| (value - 0.33).max(0.0)).collect()
    }

    #[test]
    fn the_sparse_product_equals_the_dense_product_exactly() {
        let sizes = (128..=290).map(|n| (7, n, 5)).chain([(30, 128, 1), (200, 784, 50), (9, 1_001, 64)]);
        for (m, n, k) in sizes {
            let left = rectified(k * m);
            let right = numbers(k * n, 2);
            let sparse = SparseProduct::new(&left, &right, [m, n]).unwrap();
            for kernel in available() {
                let mut dense = vec![f32::NAN; m * n];
                let target = OutputMatrix::replace(&mut dense, n);
                product_with(
                    kernel,
                    [m, n, k],
                    target,
                    MatrixView::columns(&left, m),
                    MatrixView::rows(&right, n),
                );
                let mut parts = vec![f32::NAN; m * n];
                let (top, bottom) = parts.split_at_mut(3 * n);
                sparse.multiply(kernel, 0..3, top);
                sparse.multiply(kernel, 3..m, bottom);
                let bits = |values: &[f32]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
                assert_eq!(bits(&parts), bits(&dense), "{m}×{n}×{k}, {}", kernel.name);
            }
        }
    }

    #[test]
    fn an_all_zero_matrix_gives_zeros() {
        let right = numbers(3 * 128, 2);
        let mut to = vec![f32::NAN; 2 * 128];
        SparseProduct::new(&[0.0; 6], &right, [2, 128]).unwrap().write(0..2, &mut to);
        assert_eq!(to, [0.0; 256]);
    }

    #[test]
    fn narrow_deep_dense_or_non_finite_inputs_use_the_dense_product() {
        for (case, left, right, columns) in [
            ("narrow", rectified(5 * 20), numbers(5 * 127, 2), 127),
            ("deep", rectified(65 * 20), numbers(65 * 128, 2), 128),
            ("dense", numbers(5 * 20, 1), numbers(5 * 128, 2), 128),
            ("infinite", rectified(5 * 20), vec![f32::INFINITY; 5 * 128], 128),
        ] {
            assert!(SparseProduct::new(&left, &right, [20, columns]).is_none(), "{case}");
        }
    }
}
