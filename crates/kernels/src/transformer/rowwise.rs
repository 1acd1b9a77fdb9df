//! Kernels that treat each row on its own: normalisation, rotary embedding, softmax and cross-entropy.

use crate::{
    math::{exp, sum, sum_pairs},
    simd::vectorised,
    transformer::Matrix,
};
use std::ops::Range;

/// Exponents are raised to this value, so that later products with a probability are not subnormal and slow.
const MIN_EXPONENT: f32 = -60.0;

/// Returns a row's mean, or 0 unless `is_centred`, and the inverse of its deviation from that.
#[inline(always)]
fn moments(row: &[f32], is_centred: bool, epsilon: f32) -> (f32, f32) {
    let count = row.len() as f32;
    let mean = if is_centred { sum(row) / count } else { 0.0 };
    let variance = sum_pairs(row, row, |x, _| (x - mean) * (x - mean)) / count;
    (mean, 1.0 / (variance + epsilon).sqrt())
}

/// Copies `x` and calls `f` with the index and the values of each row.
#[inline(always)]
fn map_rows(x: Matrix<'_>, f: impl Fn(usize, &mut [f32])) -> Vec<f32> {
    let mut result = Vec::with_capacity(x.values.len());
    vectorised(
        #[inline(always)]
        || {
            for index in 0..x.rows {
                result.extend_from_slice(x.row(index));
                f(index, &mut result[index * x.columns..]);
            }
        },
    );
    result
}

/// Applies layer normalisation, or RMS normalisation if `bias` is empty.
pub fn norm(x: Matrix<'_>, [weight, bias]: [Matrix<'_>; 2], epsilon: f32) -> Vec<f32> {
    map_rows(
        x,
        #[inline(always)]
        |_, row| {
            let (mean, inverse) = moments(row, !bias.values.is_empty(), epsilon);
            for (x, weight) in row.iter_mut().zip(weight.values) {
                *x = (*x - mean) * inverse * weight;
            }
            for (x, bias) in row.iter_mut().zip(bias.values) {
                *x += bias;
            }
        },
    )
}

/// Returns the gradient of [`norm`] with respect to `x`.
pub fn norm_gradient(
    x: Matrix<'_>,
    [weight, bias]: [Matrix<'_>; 2],
    epsilon: f32,
    dy: Matrix<'_>,
) -> Vec<f32> {
    let (is_centred, count) = (!bias.values.is_empty(), x.columns as f32);
    map_rows(
        dy,
        #[inline(always)]
        |index, gradient| {
            let row = x.row(index);
            let (mean, inverse) = moments(row, is_centred, epsilon);
            for (d, weight) in gradient.iter_mut().zip(weight.values) {
                *d *= weight;
            }
            let level = if is_centred { sum(gradient) / count } else { 0.0 };
            let slope = sum_pairs(gradient, row, |d, x| d * (x - mean)) * inverse * inverse / count;
            for (d, x) in gradient.iter_mut().zip(row) {
                *d = (*d - level - (x - mean) * slope) * inverse;
            }
        },
    )
}

/// Applies the rotary embedding if `direction` is 1, and its transpose if it is -1.
pub fn rotate(x: Matrix<'_>, [cos, sin]: [Matrix<'_>; 2], direction: f32) -> Vec<f32> {
    rotate_heads(x, [cos, sin], 2 * cos.columns, direction)
}

/// Like [`rotate`], for heads of which only the first `2 · cos.columns` elements are rotated.
pub fn rotate_heads(
    x: Matrix<'_>,
    [cos, sin]: [Matrix<'_>; 2],
    head_size: usize,
    direction: f32,
) -> Vec<f32> {
    map_rows(
        x,
        #[inline(always)]
        |index, row| {
            for head in row.chunks_exact_mut(head_size) {
                let (first, second) = head.split_at_mut(cos.columns);
                for ((a, b), (cos, sin)) in
                    first.iter_mut().zip(second).zip(cos.row(index).iter().zip(sin.row(index)))
                {
                    let sin = sin * direction;
                    (*a, *b) = (*a * cos - *b * sin, *b * cos + *a * sin);
                }
            }
        },
    )
}

/// Multiplies each column by its factor.
pub fn scale_columns(x: Matrix<'_>, factors: &[f32]) -> Vec<f32> {
    map_rows(
        x,
        #[inline(always)]
        |_, row| {
            for (x, factor) in row.iter_mut().zip(factors) {
                *x *= factor;
            }
        },
    )
}

/// Returns the mean of each group of rows.
pub fn means(x: Matrix<'_>, groups: &[Range<usize>]) -> Vec<f32> {
    let mut means = vec![0.0; groups.len() * x.columns];
    for (mean, group) in means.chunks_exact_mut(x.columns).zip(groups) {
        group.clone().for_each(|row| crate::vector::axpy(mean, 1.0 / group.len() as f32, x.row(row)));
    }
    means
}

/// Returns the gradient of [`means`] for an input with this many `rows`.
pub fn means_gradient(rows: usize, groups: &[Range<usize>], dy: Matrix<'_>) -> Vec<f32> {
    let mut dx = vec![0.0; rows * dy.columns];
    for (index, group) in groups.iter().enumerate() {
        for row in dx[group.start * dy.columns..group.end * dy.columns].chunks_exact_mut(dy.columns) {
            crate::vector::axpy(row, 1.0 / group.len() as f32, dy.row(index));
        }
    }
    dx
}

#[inline(always)]
fn maximum(row: &[f32]) -> f32 {
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    let (chunks, rest) = row.as_chunks::<16>();
    let mut lanes = [f32::MIN; 16];
    for chunk in chunks {
        for (lane, &value) in lanes.iter_mut().zip(chunk) {
            *lane = larger(*lane, value);
        }
    }
    rest.iter().copied().fold(lanes.into_iter().fold(f32::MIN, larger), larger)
}

/// Returns `eˣ` for `x ≤ 0`. A NaN stays a NaN.
#[inline(always)]
fn bounded_exp(x: f32) -> f32 {
    exp(if x < MIN_EXPONENT { MIN_EXPONENT } else { x })
}

/// Replaces `row` with `factor` times the softmax of `scale · row`.
#[inline(always)]
pub(crate) fn softmax(row: &mut [f32], scale: f32, factor: f32) {
    let largest = maximum(row);
    for x in row.iter_mut() {
        *x = bounded_exp((*x - largest) * scale);
    }
    let factor = factor / sum(row);
    for x in row {
        *x *= factor;
    }
}

/// Returns two numbers per row: its loss, and 1 if the label has the largest logit or else 0.
pub fn cross_entropy(logits: Matrix<'_>, labels: &[u32]) -> Vec<f32> {
    let mut result = Vec::with_capacity(2 * labels.len());
    let mut exponentials = vec![0.0; logits.columns];
    vectorised(
        #[inline(always)]
        || {
            for (index, &label) in labels.iter().enumerate() {
                let (row, label) = (logits.row(index), label as usize);
                let largest = maximum(row);
                for (exponential, x) in exponentials.iter_mut().zip(row) {
                    *exponential = bounded_exp(x - largest);
                }
                // Of equal logits the first is the prediction, as with `argmax`.
                let is_correct = row[label] == largest && !row[..label].contains(&largest);
                result
                    .extend([libm::logf(sum(&exponentials)) - (row[label] - largest), f32::from(is_correct)]);
            }
        },
    );
    result
}

/// Returns the gradient of [`cross_entropy`]. The first column of `dy` weights each row's loss.
pub fn cross_entropy_gradient(logits: Matrix<'_>, labels: &[u32], dy: Matrix<'_>) -> Vec<f32> {
    map_rows(
        logits,
        #[inline(always)]
        |index, row| {
            let weight = dy.row(index)[0];
            softmax(row, 1.0, weight);
            row[labels[index] as usize] -= weight;
        },
    )
}
