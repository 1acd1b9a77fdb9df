//! Embedding lookup. The backward pass scatters the gradient into the table's rows.

use crate::{
    buffer::PooledBuffer,
    cuda,
    shards::TokenInput,
    tape::{Operation, apply},
    tensor::{Result, Tensor, bail},
};

/// An embedding lookup whose token ids are in host memory.
#[derive(Debug)]
struct Embedding {
    rows: Vec<u32>,
    length: usize,
}

/// Looks up the token ids `rows`, which form sequences of `length`, in `table` `[n, width]`. The result is
/// `[sequences, length, width]`.
pub(crate) fn embedding(table: &Tensor, rows: TokenInput<'_>, length: usize) -> Result<Tensor> {
    match rows {
        TokenInput::Host(rows) => apply(Embedding { rows: rows.to_vec(), length }, &[table]),
        TokenInput::Device(rows) => {
            apply(cuda::ops::embedding::Embedding::new(rows.clone(), length), &[table])
        }
    }
}

impl Operation for Embedding {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [n, width] = inputs[0].dims()?;
        let table = inputs[0].values();
        let mut y = PooledBuffer::uninitialised(self.rows.len() * width);
        for (y, &row) in y.chunks_exact_mut(width).zip(&self.rows) {
            let row = row as usize;
            if row >= n {
                bail!("embedding index {row} is out of range for {n} rows");
            }
            y.copy_from_slice(&table[row * width..(row + 1) * width]);
        }
        Ok(Tensor::new(y, &[self.rows.len() / self.length, self.length, width]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let table = &inputs[0];
        let [_, width] = table.dims()?;
        let mut d = PooledBuffer::zeros(table.len());
        for (&row, g) in self.rows.iter().zip(gradient.values().chunks_exact(width)) {
            let start = row as usize * width;
            for (d, &g) in d[start..start + width].iter_mut().zip(g) {
                *d += g;
            }
        }
        Ok(vec![Some(Tensor::new(d, table.shape()))])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    fn check(rows: &[u32], length: usize, [n, width]: [usize; 2]) {
        let table = [tensor(&numbers(n * width, 1), &[n, width]).unwrap()];
        check_gradients(&table, &|t| embedding(&t[0], TokenInput::Host(rows), length), &|v| {
            rows.iter().flat_map(|&r| v[0][r as usize * width..(r as usize + 1) * width].to_vec()).collect()
        });
    }

    #[test]
    fn matches_naive_loops_and_finite_differences() {
        check(&[3, 0, 3, 3, 2, 1], 3, [5, 4]);
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        let sizes = (1..=3_usize, 1..=6_usize, 1..=9_usize, 1..=9_usize, 0..=9_u64);
        shapes(16, &sizes, |(sequences, length, n, width, seed)| {
            let row = |v: f32| ((v + 1.0) * 1e3) as u32 % n as u32;
            let rows: Vec<u32> = numbers(sequences * length, seed).into_iter().map(row).collect();
            check(&rows, length, [n, width]);
        });
    }

    #[test]
    fn an_out_of_range_index_is_an_error() {
        let table = tensor(&[0.0; 4], &[2, 2]).unwrap();
        assert!(embedding(&table, TokenInput::Host(&[2]), 1).is_err());
    }
}
