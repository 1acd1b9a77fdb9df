//! Causal self-attention on packed queries, keys and values.
//!
//! Scores are stored with one row per key and one column per query, so that the softmax is vectorised across
//! queries. Products are computed in blocks of positions and skip the keys after each block, which saves up
//! to half of the work.
//!
//! The next head's operands are prefetched while a head is computed. In the backward pass they are not
//! cached, and loading them takes as long as multiplying them.

use super::{
    gemm::{MatrixView, OutputMatrix, PrefetchColumns, product},
    math,
};
use crate::{
    buffer::{LINE, PooledBuffer},
    cuda,
    tape::{Operation, apply},
    tensor::{Result, Tensor, bail},
};
use kernels::simd::vectorised;
use std::{
    hint::{black_box, select_unpredictable},
    ops::Range,
};

/// Maximum number of blocks per sequence. It affects the result, so it must not depend on the CPU.
const BLOCKS: usize = 8;

#[derive(Debug)]
struct Attention {
    heads: usize,
    /// Attention weights `[b, heads, keys, queries]` of the forward pass.
    weights: PooledBuffer,
}

/// Applies causal self-attention, in which position `i` attends to positions up to `i`.
///
/// `packed` is `[b, t, 3 · width]` and holds the queries, keys and values, each as `heads` runs of `width /
/// heads`. The result is `[b, t, width]`.
pub(crate) fn causal_attention(packed: &Tensor, heads: usize) -> Result<Tensor> {
    apply(Attention { heads, weights: PooledBuffer::default() }, &[packed])
}

/// The dimensions of an attention operation.
#[derive(Debug, Clone, Copy)]
struct AttentionDims {
    batch: usize,
    length: usize,
    width: usize,
    head: usize,
}

impl AttentionDims {
    fn new(packed: &Tensor, heads: usize) -> Result<Self> {
        let [batch, length, packed] = packed.dims()?;
        if !packed.is_multiple_of(3 * heads) {
            bail!("attention: width {packed} is not divisible by 3 × {heads} heads");
        }
        Ok(Self { batch, length, width: packed / 3, head: packed / 3 / heads })
    }

    fn scale(self) -> f32 {
        1.0 / (self.head as f32).sqrt()
    }

    /// Returns the row stride of the score matrix.
    fn stride(self) -> usize {
        self.length.next_multiple_of(LINE)
    }

    /// Returns the number of elements in one head's score matrix.
    fn scores(self) -> usize {
        self.length * self.stride()
    }

    fn blocks(self) -> impl Iterator<Item = Range<usize>> {
        let size = self.length.div_ceil(BLOCKS).next_multiple_of(LINE);
        (0..self.length).step_by(size).map(move |first| first..self.length.min(first + size))
    }

    /// Iterates over the blocks, prefetching each block's rows of the `upcoming` operands.
    fn blocks_prefetching(self, upcoming: &[PrefetchColumns]) -> impl Iterator<Item = Range<usize>> {
        self.blocks().inspect(|block| upcoming.iter().for_each(|operand| operand.prefetch(block.clone())))
    }

    /// Iterates over groups of `LINE` queries. Yields each group's first query and the number of keys that
    /// its block attends to.
    fn lines(self) -> impl Iterator<Item = (usize, usize)> {
        self.blocks().flat_map(|block| block.clone().step_by(LINE).map(move |first| (first, block.end)))
    }

    /// Computes `scores = keys · queriesᵀ`, skipping the keys after each block of queries.
    fn score(
        self,
        scores: &mut [f32],
        keys: HeadView<'_>,
        queries: HeadView<'_>,
        upcoming: &[PrefetchColumns],
    ) {
        for block in self.blocks_prefetching(upcoming) {
            let target = OutputMatrix::replace(&mut scores[block.start..], self.stride());
            let queries = MatrixView::columns(queries.from(block.start), queries.stride);
            product(
                [block.end, block.len(), self.head],
                target,
                MatrixView::rows(keys.values, keys.stride),
                queries,
            );
        }
    }

    /// Writes, for each query, the weighted sum of `values` over the keys.
    fn mix_keys(
        self,
        to: &mut [f32],
        stride: usize,
        weights: &[f32],
        values: HeadView<'_>,
        upcoming: &[PrefetchColumns],
    ) {
        for block in self.blocks_prefetching(upcoming) {
            let target = OutputMatrix::replace(&mut to[block.start * stride..], stride);
            let weights = MatrixView::columns(&weights[block.start..], self.stride());
            product(
                [block.len(), self.head, block.end],
                target,
                weights,
                MatrixView::rows(values.values, values.stride),
            );
        }
    }

    /// Writes, for each key, the weighted sum of `values` over the queries.
    fn mix_queries(
        self,
        to: &mut [f32],
        stride: usize,
        weights: &[f32],
        values: HeadView<'_>,
        upcoming: &[PrefetchColumns],
    ) {
        for block in self.blocks_prefetching(upcoming) {
            let target = OutputMatrix::replace(&mut to[block.start * stride..], stride);
            let weights = MatrixView::rows(&weights[block.start * (self.stride() + 1)..], self.stride());
            let values = MatrixView::rows(values.from(block.start), values.stride);
            product([block.len(), self.head, self.length - block.start], target, weights, values);
        }
    }

    /// Offsets of a head's queries, keys and values in a position's row.
    fn offsets(self, head: usize) -> [usize; 3] {
        [0, 1, 2].map(|part| part * self.width + head * self.head)
    }

    /// Returns the next head's columns in each of the `PARTS` sections of a sequence's rows, for prefetching.
    /// The last head is followed by the first head of the next sequence.
    fn next_head<const PARTS: usize>(self, sequence: &[f32], head: usize) -> [PrefetchColumns; PARTS] {
        let after = (head + 1) * self.head;
        let start = if after < self.width { after } else { sequence.len() };
        std::array::from_fn(|part| {
            PrefetchColumns::new(sequence, start + part * self.width, PARTS * self.width, self.head)
        })
    }

    /// Returns the next head's score matrix, for prefetching.
    fn next_scores(self, scores: &[f32]) -> PrefetchColumns {
        PrefetchColumns::new(scores, scores.len(), self.stride(), self.length)
    }
}

/// One head's part of the rows of a sequence.
#[derive(Debug, Clone, Copy)]
struct HeadView<'a> {
    values: &'a [f32],
    stride: usize,
}

impl<'a> HeadView<'a> {
    fn from(self, position: usize) -> &'a [f32] {
        &self.values[position * self.stride..]
    }
}

/// The scores of `LINE` queries for one key.
type ScoreLanes = [f32; LINE];

#[inline(always)]
fn line(scores: &mut [f32], at: usize) -> &mut ScoreLanes {
    scores[at..].first_chunk_mut().expect("rows are padded to the SIMD width")
}

/// Applies `f` lane by lane.
#[inline(always)]
fn across(mut a: ScoreLanes, b: ScoreLanes, f: impl Fn(f32, f32) -> f32) -> ScoreLanes {
    for lane in 0..LINE {
        a[lane] = f(a[lane], b[lane]);
    }
    a
}

/// Reduces `lines` lane by lane, from first to last.
#[inline(always)]
fn down(lines: &[ScoreLanes], start: f32, f: impl Fn(f32, f32) -> f32) -> ScoreLanes {
    let mut folded = [start; LINE];
    for line in lines {
        folded = across(folded, *line, &f);
    }
    folded
}

/// Table with a 1 where the key of a row comes after the query of a column. Comparing the indices in two loops
/// would compile to gathers and scatters for AVX-512.
static IS_LATER: [[u32; LINE]; LINE] = {
    let mut table = [[0; LINE]; LINE];
    let mut at = 0;
    while at < LINE * LINE {
        table[at / LINE][at % LINE] = (at / LINE > at % LINE) as u32;
        at += 1;
    }
    table
};

/// Applies the causal mask by replacing the scores of later keys with `by`. The first line must be the key at
/// the first query's position.
#[inline(always)]
fn hide_later_keys(lines: &mut [ScoreLanes], by: f32) {
    for (score, &is_later) in lines.as_flattened_mut().iter_mut().zip(IS_LATER.as_flattened()) {
        *score = select_unpredictable(is_later != 0, by, *score);
    }
}

/// Applies a softmax to each query's scores up to its own position, and zeroes the rest of its block. `room`
/// is scratch space with one line per key.
#[inline(always)]
fn causal_softmax(scores: &mut [f32], s: AttentionDims, room: &mut [f32]) {
    let scale = s.scale();
    for (first, keys) in s.lines() {
        let seen = keys.min(first + LINE);
        let (lines, _) = room[..seen * LINE].as_chunks_mut::<LINE>();
        for (key, to) in lines.iter_mut().enumerate() {
            *to = *line(scores, key * s.stride() + first);
        }
        hide_later_keys(&mut lines[first..], f32::NEG_INFINITY);
        let largest = down(lines, f32::NEG_INFINITY, |most, score| if score > most { score } else { most });
        // `black_box` stops the compiler from vectorising across lines, which would use slow gathers and
        // scatters.
        for to in lines.iter_mut().map(black_box) {
            *to = across(*to, largest, |score, largest| (score - largest) * scale);
        }
        for score in lines.as_flattened_mut() {
            // Clamp the exponent so that masked scores do not become subnormal numbers, which are slow.
            *score = math::exp(if *score < -80.0 { -80.0 } else { *score });
        }
        hide_later_keys(&mut lines[first..], 0.0);
        let sums = down(lines, 0.0, |sum, weight| sum + weight);
        let inverses = across(sums, sums, |sum, _| 1.0 / sum);
        for (key, from) in lines.iter().enumerate() {
            *line(scores, key * s.stride() + first) =
                across(*from, inverses, |weight, inverse| weight * inverse);
        }
        for key in seen..keys {
            line(scores, key * s.stride() + first).fill(0.0);
        }
    }
}

/// Turns gradients of weights into gradients of scores, in place.
#[inline(always)]
fn softmax_gradient(gradient: &mut [f32], weights: &[f32], s: AttentionDims) {
    let scale = s.scale();
    for (first, keys) in s.lines() {
        let places = (0..keys).map(|key| key * s.stride() + first);
        let mut means = [0.0; LINE];
        for at in places.clone() {
            let p = &weights[at..][..LINE];
            let d = line(gradient, at);
            for lane in 0..LINE {
                means[lane] += d[lane] * p[lane];
            }
        }
        for at in places {
            let p = &weights[at..][..LINE];
            let d = line(gradient, at);
            let mut slopes = [0.0; LINE];
            for lane in 0..LINE {
                slopes[lane] = p[lane] * (d[lane] - means[lane]) * scale;
            }
            *d = slopes;
        }
    }
}

impl Operation for Attention {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::attention::Attention::new(self.heads)))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let s = AttentionDims::new(inputs[0], self.heads)?;
        let AttentionDims { length: t, width, .. } = s;
        let row = 3 * width;
        let mut y = PooledBuffer::uninitialised(s.batch * t * width);
        let mut weights = PooledBuffer::uninitialised(s.batch * self.heads * s.scores());
        let mut room = PooledBuffer::uninitialised(t * LINE);
        let sequences = inputs[0].values().chunks_exact(t * row).zip(y.chunks_exact_mut(t * width));
        for ((x, y), weights) in sequences.zip(weights.chunks_exact_mut(self.heads * s.scores())) {
            for (h, p) in weights.chunks_exact_mut(s.scores()).enumerate() {
                let [queries, keys, values] =
                    s.offsets(h).map(|at| HeadView { values: &x[at..], stride: row });
                let [next_y] = s.next_head(y, h);
                s.score(p, keys, queries, &s.next_head::<3>(x, h));
                vectorised(
                    #[inline(always)]
                    || causal_softmax(p, s, &mut room),
                );
                s.mix_keys(&mut y[h * s.head..], width, p, values, &[next_y, s.next_scores(p)]);
            }
        }
        self.weights = weights;
        Ok(Tensor::new(y, &[s.batch, t, width]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let x = &inputs[0];
        let s = AttentionDims::new(x, self.heads)?;
        let AttentionDims { length: t, width, .. } = s;
        let row = 3 * width;
        let mut dx = PooledBuffer::uninitialised(x.len());
        let mut slopes = PooledBuffer::zeros(s.scores());
        let sequences = x.values().chunks_exact(t * row).zip(gradient.values().chunks_exact(t * width));
        let sequences = sequences.zip(self.weights.chunks_exact(self.heads * s.scores()));
        for (((x, dy), weights), dx) in sequences.zip(dx.chunks_exact_mut(t * row)) {
            for (h, p) in weights.chunks_exact(s.scores()).enumerate() {
                let [q, k, v] = s.offsets(h);
                let [queries, keys, values] = [q, k, v].map(|at| HeadView { values: &x[at..], stride: row });
                let [next_q, next_k, next_v] = s.next_head(x, h);
                let [next_dq, next_dk, next_dv] = s.next_head(dx, h);
                let [next_dy] = s.next_head(dy, h);
                let dy = HeadView { values: &dy[h * s.head..], stride: width };
                s.mix_queries(&mut dx[v..], row, p, dy, &[s.next_scores(p), next_dv]);
                s.score(&mut slopes, values, dy, &[next_v, next_dy]);
                vectorised(
                    #[inline(always)]
                    || softmax_gradient(&mut slopes, p, s),
                );
                s.mix_keys(&mut dx[q..], row, &slopes, keys, &[next_k, next_dq]);
                s.mix_queries(&mut dx[k..], row, &slopes, queries, &[next_q, next_dk]);
            }
        }
        Ok(vec![Some(Tensor::new(dx, x.shape()))])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    fn naive(x: &[f64], [b, t, width, heads]: [usize; 4]) -> Vec<f64> {
        let head = width / heads;
        let mut y = vec![0.0; b * t * width];
        for (bi, h, i) in (0..b * heads * t).map(|n| (n / t / heads, n / t % heads, n % t)) {
            let at =
                |p: usize, part: usize, j: usize| x[(bi * t + p) * 3 * width + part * width + h * head + j];
            let score =
                |p: usize| (0..head).map(|j| at(i, 0, j) * at(p, 1, j)).sum::<f64>() / (head as f64).sqrt();
            let total: f64 = (0..=i).map(|p| score(p).exp()).sum();
            for j in 0..head {
                y[(bi * t + i) * width + h * head + j] =
                    (0..=i).map(|p| score(p).exp() / total * at(p, 2, j)).sum();
            }
        }
        y
    }

    fn check(case: [usize; 4]) {
        let [b, t, width, heads] = case;
        let x = [tensor(&numbers(b * t * 3 * width, t as u64), &[b, t, 3 * width]).unwrap()];
        check_gradients(&x, &|v| causal_attention(&v[0], heads), &|v| naive(&v[0], case));
    }

    #[test]
    fn matches_naive_loops_and_finite_differences() {
        for case in [[2, 3, 4, 2], [1, 7, 6, 3], [2, 9, 10, 2], [1, 16, 2, 1], [1, 37, 4, 2], [1, 131, 1, 1]]
        {
            check(case);
        }
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        shapes(16, &(1..=2_usize, 1..=7_usize, 1..=4_usize, 1..=3_usize), |(b, t, head, heads)| {
            check([b, t, head * heads, heads]);
        });
    }

    #[test]
    fn attention_is_causal() {
        let mut x = numbers(5 * 12, 3);
        let first = causal_attention(&tensor(&x, &[1, 5, 12]).unwrap(), 2).unwrap();
        x[4 * 12..].iter_mut().for_each(|v| *v += 1.0);
        let second = causal_attention(&tensor(&x, &[1, 5, 12]).unwrap(), 2).unwrap();
        let (first, second) = (first.values(), second.values());
        assert_eq!(first[..16], second[..16]);
        assert_ne!(first[16..], second[16..]);
    }
}
