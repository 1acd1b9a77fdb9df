//! Linear layers and low-rank adapters. A weight is `[outputs, inputs]`.

use crate::{
    gemm::{MatrixView, OutputMatrix, product},
    transformer::Matrix,
};

/// The number of outputs per matrix product. It bounds the product's scratch space for a large vocabulary.
const COLUMNS_AT_ONCE: usize = 2_048;
/// The largest inner dimension of one matrix product. A panel of this depth fits in the L1 cache.
const DEPTH_AT_ONCE: usize = 384;

impl<'a> Matrix<'a> {
    fn view(self) -> MatrixView<'a> {
        MatrixView::rows(self.values, self.columns)
    }

    fn transposed(self) -> MatrixView<'a> {
        MatrixView::columns(self.values, self.columns)
    }
}

/// Returns `x · right + bias` with this many `columns`. `right(row, column)` is the right operand from that
/// element on, and `bias` may be empty.
///
/// With a block of the depth at a time, `x` stays in the cache and the weights are prefetched while they
/// stream by.
fn blocked_product<'a>(
    x: Matrix<'_>,
    right: impl Fn(usize, usize) -> MatrixView<'a>,
    columns: usize,
    bias: &[f32],
) -> Vec<f32> {
    let mut y = vec![0.0; x.rows * columns];
    let depth = x.columns.div_ceil(x.columns.div_ceil(DEPTH_AT_ONCE));
    for first in (0..columns).step_by(COLUMNS_AT_ONCE) {
        for start in (0..x.columns).step_by(depth) {
            let output = match (start, bias) {
                (0, []) => OutputMatrix::replace(&mut y[first..], columns),
                (0, _) => OutputMatrix::biased(&mut y[first..], columns, &bias[first..]),
                _ => OutputMatrix::add(&mut y[first..], columns),
            };
            let size = [x.rows, COLUMNS_AT_ONCE.min(columns - first), depth.min(x.columns - start)];
            product(size, output, MatrixView::rows(&x.values[start..], x.columns), right(start, first));
        }
    }
    y
}

/// Returns `x Wᵀ + bias`. `bias` may be empty.
pub fn forward(x: Matrix<'_>, weight: Matrix<'_>, bias: &[f32]) -> Vec<f32> {
    let Matrix { values, rows, columns } = weight;
    blocked_product(
        x,
        |input, output| MatrixView::columns(&values[output * columns + input..], columns),
        rows,
        bias,
    )
}

/// Returns `dy W`.
pub fn input_gradient(dy: Matrix<'_>, weight: Matrix<'_>) -> Vec<f32> {
    let Matrix { values, columns, .. } = weight;
    blocked_product(
        dy,
        |output, input| MatrixView::rows(&values[output * columns + input..], columns),
        columns,
        &[],
    )
}

/// Returns `dyᵀ x`.
pub fn weight_gradient(dy: Matrix<'_>, x: Matrix<'_>) -> Vec<f32> {
    let mut gradient = vec![0.0; dy.columns * x.columns];
    let output = OutputMatrix::replace(&mut gradient, x.columns);
    product([dy.columns, x.columns, x.rows], output, dy.transposed(), x.view());
    gradient
}

/// Returns the gradient of a bias.
pub fn column_sums(dy: Matrix<'_>) -> Vec<f32> {
    let mut sums = vec![0.0; dy.columns];
    (0..dy.rows).for_each(|row| crate::vector::axpy(&mut sums, 1.0, dy.row(row)));
    sums
}

fn scaled(mut values: Vec<f32>, scale: f32) -> Vec<f32> {
    crate::vector::scale(&mut values, scale);
    values
}

/// Returns `y + scale · x Aᵀ Bᵀ`.
pub fn add_low_rank(y: Matrix<'_>, x: Matrix<'_>, [a, b]: [Matrix<'_>; 2], scale: f32) -> Vec<f32> {
    let hidden = scaled(forward(x, a, &[]), scale);
    let mut sum = y.values.to_vec();
    let output = OutputMatrix::add(&mut sum, y.columns);
    product([y.rows, y.columns, a.rows], output, MatrixView::rows(&hidden, a.rows), b.transposed());
    sum
}

/// Returns those gradients of `x`, A and B that are `needed`.
pub fn low_rank_gradients(
    dy: Matrix<'_>,
    x: Matrix<'_>,
    [a, b]: [Matrix<'_>; 2],
    scale: f32,
    needed: [bool; 3],
) -> [Option<Vec<f32>>; 3] {
    let shape = Matrix { values: &[], rows: x.rows, columns: a.rows };
    let hidden_gradient = scaled(input_gradient(dy, b), scale);
    let hidden_gradient = Matrix { values: &hidden_gradient, ..shape };
    [
        needed[0].then(|| input_gradient(hidden_gradient, a)),
        needed[1].then(|| weight_gradient(hidden_gradient, x)),
        needed[2]
            .then(|| weight_gradient(dy, Matrix { values: &scaled(forward(x, a, &[]), scale), ..shape })),
    ]
}
