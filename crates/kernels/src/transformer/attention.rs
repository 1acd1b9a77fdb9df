//! Attention on packed rows, read in place.
//!
//! The attention weights exist for one head and a few queries at a time, and the backward pass computes them
//! again. Memory therefore grows linearly with the length of a sequence.

use crate::{
    gemm::{MatrixView, OutputMatrix, product},
    math::sum_pairs,
    simd::vectorised,
    transformer::{Matrix, activation::precise_tanh, rowwise::softmax},
};
use std::ops::Range;

/// The number of queries in a tile. A causal tile skips the keys after its last query.
const TILE_QUERIES: usize = 48;

/// The rows of one example.
#[derive(Debug, Clone)]
pub struct Span {
    /// Its rows in the query matrix.
    pub queries: Range<usize>,
    /// Its rows in the key and value matrices.
    pub keys: Range<usize>,
}

/// Scaled dot-product attention. If the keys have fewer heads than the queries, consecutive query heads share
/// one.
#[derive(Debug, Clone)]
pub struct Attention {
    /// The examples, which cover all rows in order.
    pub spans: Vec<Span>,
    /// The number of columns in a head.
    pub head_size: usize,
    /// Whether later keys are masked. A span's last query is at the position of its last key.
    pub is_causal: bool,
}

impl Attention {
    /// Returns how many of the span's keys the query in `row` attends to.
    pub fn visible_keys(&self, span: &Span, row: usize) -> usize {
        span.keys.len() - if self.is_causal { span.queries.end - 1 - row } else { 0 }
    }

    /// Returns the factor between a dot product and its score.
    pub fn scale(&self) -> f32 {
        1.0 / (self.head_size as f32).sqrt()
    }
}

/// Variations of the attention scores. The default is plain scaled dot-product attention.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ScoreOptions {
    /// The largest distance between a query and a key that it attends to, in sliding-window attention.
    pub max_distance: Option<usize>,
    /// Replaces [`Attention::scale`].
    pub scale: Option<f32>,
    /// A score `s` becomes `cap · tanh(s / cap)`.
    pub soft_cap: Option<f32>,
}

impl ScoreOptions {
    /// Returns the keys that the query in `row` attends to, counted from the span's first key.
    pub fn visible_keys(&self, attention: &Attention, span: &Span, row: usize) -> Range<usize> {
        let end = attention.visible_keys(span, row);
        let Some(distance) = self.max_distance else { return 0..end };
        let position = span.keys.len() - (span.queries.end - row);
        position.saturating_sub(distance)..end.min((position + 1).saturating_add(distance))
    }

    /// Returns the factor between a dot product and its score.
    pub fn scale(&self, attention: &Attention) -> f32 {
        self.scale.unwrap_or_else(|| attention.scale())
    }
}

/// Some consecutive queries of one head, and the keys that they attend to.
struct Tile<'a> {
    span: &'a Span,
    first_row: usize,
    queries: usize,
    /// Counted from the span's first key.
    first_key: usize,
    keys: usize,
    /// The offset of the tile's first element in the query matrix.
    query_offset: usize,
    /// The offset of the tile's first element in the key and value matrices.
    key_offset: usize,
}

fn tiles<'a>(attention: &'a Attention, options: ScoreOptions, q: Matrix<'_>, k: Matrix<'_>) -> Vec<Tile<'a>> {
    let (size, sharing) = (attention.head_size, q.columns / k.columns);
    let mut tiles = Vec::new();
    for span in &attention.spans {
        for head in 0..q.columns / size {
            for first_row in span.queries.clone().step_by(TILE_QUERIES) {
                let queries = TILE_QUERIES.min(span.queries.end - first_row);
                let first_key = options.visible_keys(attention, span, first_row).start;
                tiles.push(Tile {
                    span,
                    first_row,
                    queries,
                    first_key,
                    keys: options.visible_keys(attention, span, first_row + queries - 1).end - first_key,
                    query_offset: first_row * q.columns + head * size,
                    key_offset: (span.keys.start + first_key) * k.columns + head / sharing * size,
                });
            }
        }
    }
    tiles
}

impl Tile<'_> {
    /// Writes the dot products of the tile's rows in `left` with its keys' rows in `right`.
    fn dot_products(&self, size: usize, left: Matrix<'_>, right: Matrix<'_>, products: &mut Vec<f32>) {
        products.resize(self.queries * self.keys, 0.0);
        product(
            [self.queries, self.keys, size],
            OutputMatrix::replace(products, self.keys),
            MatrixView::rows(&left.values[self.query_offset..], left.columns),
            MatrixView::columns(&right.values[self.key_offset..], right.columns),
        );
    }

    /// Writes the attention weights and, with a soft cap, its derivative at each score.
    fn weights(
        &self,
        attention: &Attention,
        options: ScoreOptions,
        [q, k]: [Matrix<'_>; 2],
        weights: &mut Vec<f32>,
        slopes: &mut Vec<f32>,
    ) {
        self.dot_products(attention.head_size, q, k, weights);
        let scale = options.scale(attention);
        vectorised(
            #[inline(always)]
            || {
                if let Some(cap) = options.soft_cap {
                    slopes.resize(weights.len(), 0.0);
                    for (score, slope) in weights.iter_mut().zip(slopes) {
                        *score = precise_tanh(*score * (scale / cap));
                        *slope = 1.0 - *score * *score;
                    }
                }
                for (index, row) in weights.chunks_exact_mut(self.keys).enumerate() {
                    let visible = options.visible_keys(attention, self.span, self.first_row + index);
                    let (start, end) = (visible.start - self.first_key, visible.end - self.first_key);
                    softmax(&mut row[start..end], options.soft_cap.unwrap_or(scale), 1.0);
                    row[..start].fill(0.0);
                    row[end..].fill(0.0);
                }
            },
        );
    }

    /// Writes the sums of the keys' `rows`, weighted for each query, to a matrix shaped like the queries.
    fn sum_over_keys(&self, size: usize, weights: &[f32], rows: Matrix<'_>, sums: &mut [f32], stride: usize) {
        product(
            [self.queries, size, self.keys],
            OutputMatrix::replace(&mut sums[self.query_offset..], stride),
            MatrixView::rows(weights, self.keys),
            MatrixView::rows(&rows.values[self.key_offset..], rows.columns),
        );
    }

    /// Adds the sums of the queries' `rows`, weighted for each key, to a matrix shaped like the keys.
    fn sum_over_queries(
        &self,
        size: usize,
        weights: &[f32],
        rows: Matrix<'_>,
        sums: &mut [f32],
        stride: usize,
    ) {
        product(
            [self.keys, size, self.queries],
            OutputMatrix::add(&mut sums[self.key_offset..], stride),
            MatrixView::columns(weights, self.keys),
            MatrixView::rows(&rows.values[self.query_offset..], rows.columns),
        );
    }
}

/// Returns the attended values for the queries, keys and values.
pub fn forward(attention: &Attention, inputs: [Matrix<'_>; 3]) -> Vec<f32> {
    forward_with(attention, ScoreOptions::default(), inputs)
}

/// Like [`forward`], with `options`.
pub fn forward_with(attention: &Attention, options: ScoreOptions, [q, k, v]: [Matrix<'_>; 3]) -> Vec<f32> {
    let (mut y, mut weights, mut slopes) = (vec![0.0; q.values.len()], Vec::new(), Vec::new());
    for tile in tiles(attention, options, q, k) {
        tile.weights(attention, options, [q, k], &mut weights, &mut slopes);
        tile.sum_over_keys(attention.head_size, &weights, v, &mut y, q.columns);
    }
    y
}

/// Returns the gradients of the queries, keys and values.
pub fn backward(attention: &Attention, inputs: [Matrix<'_>; 3], dy: Matrix<'_>) -> [Vec<f32>; 3] {
    backward_with(attention, ScoreOptions::default(), inputs, dy)
}

/// Like [`backward`], with `options`.
pub fn backward_with(
    attention: &Attention,
    options: ScoreOptions,
    [q, k, v]: [Matrix<'_>; 3],
    dy: Matrix<'_>,
) -> [Vec<f32>; 3] {
    let [mut dq, mut dk, mut dv] = [q, k, v].map(|matrix| vec![0.0; matrix.values.len()]);
    let (size, scale) = (attention.head_size, options.scale(attention));
    let (mut weights, mut slopes, mut score_gradients) = (Vec::new(), Vec::new(), Vec::new());
    for tile in tiles(attention, options, q, k) {
        tile.weights(attention, options, [q, k], &mut weights, &mut slopes);
        tile.sum_over_queries(size, &weights, dy, &mut dv, v.columns);
        tile.dot_products(size, dy, v, &mut score_gradients);
        vectorised(
            #[inline(always)]
            || {
                let rows = score_gradients.chunks_exact_mut(tile.keys).zip(weights.chunks_exact(tile.keys));
                for (gradients, weights) in rows {
                    let mean = sum_pairs(gradients, weights, |gradient, weight| gradient * weight);
                    for (gradient, weight) in gradients.iter_mut().zip(weights) {
                        *gradient = (*gradient - mean) * weight * scale;
                    }
                }
                for (gradient, slope) in score_gradients.iter_mut().zip(&slopes) {
                    *gradient *= slope;
                }
            },
        );
        tile.sum_over_keys(size, &score_gradients, k, &mut dq, q.columns);
        tile.sum_over_queries(size, &score_gradients, q, &mut dk, k.columns);
    }
    [dq, dk, dv]
}
