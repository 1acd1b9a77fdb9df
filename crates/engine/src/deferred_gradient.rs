//! Deferred weight gradients, which are computed directly into the flat gradient vector.
//!
//! A fully connected layer's weight gradient is as large as the weight, but it is the product of two factors
//! that are small for a small batch. Each shard therefore returns the factors. All threads then write the
//! product once, instead of writing, summing and copying one gradient per shard. Each element is summed over
//! the examples in order.

use super::{
    buffer::PooledBuffer,
    ops::gemm::{MatrixView, OutputMatrix, SparseProduct, product},
    shards::ShardRunner,
    tensor::Tensor,
};
use std::sync::OnceLock;

/// A matrix stored as a sum of products that have not been computed yet.
#[derive(Debug)]
pub(super) struct DeferredGradient {
    /// Pairs of `[.., rows]` and `[.., columns]` factors. Each contributes `leftᵀ · right`.
    terms: Vec<[Tensor; 2]>,
    rows: usize,
    columns: usize,
    /// The computed matrix, cached once its values have been requested.
    formed: OnceLock<PooledBuffer>,
}

impl DeferredGradient {
    /// Returns whether factors with `terms` rows take no more memory than their product.
    pub(super) fn saves_memory([rows, columns]: [usize; 2], terms: usize) -> bool {
        terms.saturating_mul(rows + columns) <= rows * columns
    }

    /// Creates the deferred product `leftᵀ · right`, of size `rows` × `columns`.
    pub(super) fn new(left: Tensor, right: Tensor, [rows, columns]: [usize; 2]) -> Self {
        Self { terms: vec![[left, right]], rows, columns, formed: OnceLock::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.rows * self.columns
    }

    /// Returns the deferred sum, with `other`'s terms last. Returns `None` if the factors would be larger
    /// than the product.
    pub(super) fn plus(&self, other: &Self) -> Option<Self> {
        let terms: Vec<_> = self.terms.iter().chain(&other.terms).cloned().collect();
        let all = terms.iter().map(|[_, right]| right.len() / self.columns).sum();
        let pays = Self::saves_memory([self.rows, self.columns], all);
        pays.then(|| Self { terms, formed: OnceLock::new(), ..*self })
    }

    pub(super) fn values(&self) -> &[f32] {
        self.formed.get_or_init(|| {
            let mut values = PooledBuffer::uninitialised(self.len());
            self.compute(&mut values, &ShardRunner::new(1));
            values
        })
    }

    pub(super) fn into_buffer(self) -> PooledBuffer {
        self.values();
        self.formed.into_inner().unwrap_or_default()
    }

    /// Writes the matrix to `to`, overwriting its contents.
    pub(super) fn write(&self, to: &mut [f32], runner: &ShardRunner) {
        match self.formed.get() {
            Some(values) => to.copy_from_slice(values),
            None => self.compute(to, runner),
        }
    }

    fn compute(&self, to: &mut [f32], runner: &ShardRunner) {
        let joined;
        let [left, right] = match &self.terms[..] {
            [[left, right]] => [left.values(), right.values()],
            terms => {
                joined = [0, 1].map(|side| join(terms.iter().map(|term| term[side].values())));
                [&joined[0][..], &joined[1][..]]
            }
        };
        let height = self.rows;
        let width = self.columns;
        if let Some(sparse) = SparseProduct::new(left, right, [height, width]) {
            return runner.split(to, width, |rows, to| sparse.write(rows, to));
        }
        runner.split(to, width, |rows, to| {
            product(
                [rows.len(), width, right.len() / width],
                OutputMatrix::replace(to, width),
                MatrixView::columns(&left[rows.start..], height),
                MatrixView::rows(right, width),
            );
        });
    }
}

fn join<'a>(parts: impl Iterator<Item = &'a [f32]> + Clone) -> PooledBuffer {
    let mut all = PooledBuffer::uninitialised(parts.clone().map(<[f32]>::len).sum());
    let mut rest = &mut all[..];
    for part in parts {
        let (to, tail) = rest.split_at_mut(part.len());
        to.copy_from_slice(part);
        rest = tail;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{assert_close, numbers, tensor};

    #[test]
    fn every_way_of_summing_deferred_products_gives_the_same_result() {
        let (rows, columns) = (97, 10_815);
        for terms in [vec![1], vec![10], vec![13, 12], vec![7, 1, 20]] {
            let factor = |n, width, seed| tensor(&numbers(n * width, seed), &[n, width]).unwrap();
            let parts = || {
                let part = |(i, n): (usize, &usize)| {
                    DeferredGradient::new(factor(*n, rows, i as u64), factor(*n, columns, 9), [rows, columns])
                };
                terms.iter().enumerate().map(part)
            };
            let sum = || parts().reduce(|sum, part| sum.plus(&part).unwrap()).unwrap();
            let mut want = vec![0.0f64; rows * columns];
            for part in parts() {
                let [left, right] = &part.terms[0];
                for (left, right) in left.values().chunks(rows).zip(right.values().chunks(columns)) {
                    for (row, l) in want.chunks_mut(columns).zip(left) {
                        row.iter_mut().zip(right).for_each(|(v, r)| *v += f64::from(*l) * f64::from(*r));
                    }
                }
            }
            let looked_at = sum();
            assert_close(looked_at.values(), &want, 1e-5);
            for threads in [1, 2, 3] {
                let mut to = vec![f32::NAN; rows * columns];
                sum().write(&mut to, &ShardRunner::new(threads));
                assert_eq!(to, looked_at.values());
            }
            let mut to = vec![f32::NAN; rows * columns];
            looked_at.write(&mut to, &ShardRunner::new(1));
            assert_eq!(to, *looked_at.into_buffer());
        }
    }

    #[test]
    fn factors_that_are_larger_than_their_product_are_not_kept() {
        let late = |n| {
            let factor = |width: usize| Tensor::new(vec![1.0; n * width], &[n, width]);
            DeferredGradient::new(factor(6), factor(12), [6, 12])
        };
        assert!(DeferredGradient::saves_memory([6, 12], 4) && !DeferredGradient::saves_memory([6, 12], 5));
        assert_eq!(late(3).plus(&late(1)).unwrap().values(), [4.0; 72]);
        assert!(late(3).plus(&late(2)).is_none());
    }
}
