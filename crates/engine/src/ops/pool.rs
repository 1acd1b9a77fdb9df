//! Max pooling, global average pooling and flattening of channels-last images.
//!
//! As in PyTorch, the whole gradient of a max pooling window goes to its first maximum. It is not shared
//! among ties.

use super::patches::SlidingWindow;
use crate::{
    buffer::PooledBuffer,
    cuda,
    tape::{Operation, apply},
    tensor::{Result, Tensor, bail},
};
use kernels::simd::vectorised;
use std::{hint::select_unpredictable, ops::Range};

#[derive(Debug)]
struct MaxPool {
    window: SlidingWindow,
    /// The position of the maximum within each window.
    chosen: Vec<u8>,
}

/// Applies max pooling, from `[b, h, w, c]` to `[b, h', w', c]`. Padding is never selected as the maximum.
pub(crate) fn max_pool(x: &Tensor, window: SlidingWindow) -> Result<Tensor> {
    apply(MaxPool { window, chosen: Vec::new() }, &[x])
}

/// Averages each channel over the image, from `[b, h, w, c]` to `[b, c]`.
pub(crate) fn global_mean(x: &Tensor) -> Result<Tensor> {
    apply(GlobalMean, &[x])
}

/// `[b, h, w, c]` to `[b, c · h · w]`, the order in which PyTorch flattens an image.
pub(crate) fn flatten(x: &Tensor) -> Result<Tensor> {
    apply(Flatten, &[x])
}

/// Number of channels compared at once. Lanes beyond the last channel read the next pixel, whose own result
/// overwrites them later.
const LANES: usize = 8;

/// One position of the pooling window.
struct WindowPosition {
    /// Offset of the result's pixel.
    result: usize,
    /// Offset of the window's first pixel; wraps around where that is padding.
    corner: usize,
    /// Rows and columns of the window that lie in the image.
    inside: [Range<usize>; 2],
}

/// Calls `f` for each window position, in output order.
#[inline(always)]
fn slide(window: SlidingWindow, dims: [usize; 4], mut f: impl FnMut(WindowPosition)) -> Result<()> {
    let [batch, height, width, c] = dims;
    let SlidingWindow { side, stride, padding } = window;
    let (Some(rows), Some(columns)) = (window.places(height), window.places(width)) else {
        bail!("a {side}×{side} window does not fit an image of {height}×{width}")
    };
    let inside = |at: usize, extent: usize| padding.saturating_sub(at)..side.min(extent + padding - at);
    let mut result = 0;
    for image in 0..batch {
        for y in (0..rows).map(|row| row * stride) {
            for x in (0..columns).map(|column| column * stride) {
                let corner = (((image * height + y) * width + x) * c).wrapping_sub(padding * (width + 1) * c);
                f(WindowPosition { result, corner, inside: [inside(y, height), inside(x, width)] });
                result += c;
            }
        }
    }
    Ok(())
}

/// The first `LANES` scalars of `values`, padded with zeros if there are fewer.
#[inline(always)]
fn lanes(values: &[f32]) -> [f32; LANES] {
    values
        .first_chunk()
        .copied()
        .unwrap_or_else(|| std::array::from_fn(|i| values.get(i).copied().unwrap_or(0.0)))
}

/// Writes as many lanes as fit in `to`.
#[inline(always)]
fn put<T: Copy>(to: &mut [T], lanes: [T; LANES]) {
    match to.first_chunk_mut() {
        Some(to) => *to = lanes,
        None => to.copy_from_slice(&lanes[..to.len()]),
    }
}

impl Operation for MaxPool {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::pool::MaxPool::new(self.window)))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let x = inputs[0];
        let dims = x.dims()?;
        let [batch, height, width, c] = dims;
        let rows = self.window.places(height).unwrap_or(0);
        let columns = self.window.places(width).unwrap_or(0);
        let x = x.values();
        let mut y = PooledBuffer::uninitialised(batch * rows * columns * c);
        let mut chosen = vec![0; y.len()];
        let results = &mut y[..];
        let side = self.window.side;
        vectorised(
            #[inline(always)]
            || {
                slide(
                    self.window,
                    dims,
                    #[inline(always)]
                    |WindowPosition { result, corner, inside: [down, across] }| {
                        for channel in (0..c).step_by(LANES) {
                            // Ties go to the first position. A NaN is always selected, so that it propagates.
                            let mut best = [f32::NEG_INFINITY; LANES];
                            let mut which = [(down.start * side + across.start) as u32; LANES];
                            for i in down.clone() {
                                for j in across.clone() {
                                    let values =
                                        lanes(&x[corner.wrapping_add((i * width + j) * c + channel)..]);
                                    for ((best, which), v) in best.iter_mut().zip(&mut which).zip(values) {
                                        let is_better = (v > *best) | v.is_nan();
                                        *best = select_unpredictable(is_better, v, *best);
                                        *which =
                                            select_unpredictable(is_better, (i * side + j) as u32, *which);
                                    }
                                }
                            }
                            put(&mut results[result + channel..], best);
                            put(&mut chosen[result + channel..], std::array::from_fn(|i| which[i] as u8));
                        }
                    },
                )
            },
        )?;
        self.chosen = chosen;
        Ok(Tensor::new(y, &[batch, rows, columns, c]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let x = &inputs[0];
        let dims = x.dims()?;
        let [_, _, width, c] = dims;
        let side = self.window.side;
        let offsets: Vec<usize> =
            (0..side * side).map(|place| (place / side * width + place % side) * c).collect();
        let mut dx = PooledBuffer::zeros(x.len());
        let sums = &mut dx[..];
        let gradient = gradient.values();
        slide(self.window, dims, |WindowPosition { result, corner, .. }| {
            let sources = gradient[result..result + c].iter().zip(&self.chosen[result..]);
            for (channel, (g, &place)) in sources.enumerate() {
                sums[corner.wrapping_add(offsets[usize::from(place)] + channel)] += g;
            }
        })?;
        Ok(vec![Some(Tensor::new(dx, x.shape()))])
    }
}

#[derive(Debug)]
struct GlobalMean;

impl Operation for GlobalMean {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::pool::GlobalMean))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let scale = 1.0 / (height * width) as f32;
        let mut y = PooledBuffer::zeros(batch * c);
        let images = inputs[0].values().chunks_exact(height * width * c);
        for (y, image) in y.chunks_exact_mut(c).zip(images) {
            super::add_rows(y, image);
            for v in y.iter_mut() {
                *v *= scale;
            }
        }
        Ok(Tensor::new(y, &[batch, c]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [_, height, width, c] = inputs[0].dims()?;
        let scale = 1.0 / (height * width) as f32;
        let mut dx = PooledBuffer::uninitialised(inputs[0].len());
        let images = dx.chunks_exact_mut(height * width * c);
        for (image, g) in images.zip(gradient.values().chunks_exact(c)) {
            for pixel in image.chunks_exact_mut(c) {
                for (d, g) in pixel.iter_mut().zip(g) {
                    *d = g * scale;
                }
            }
        }
        Ok(vec![Some(Tensor::new(dx, inputs[0].shape()))])
    }
}

#[derive(Debug)]
struct Flatten;

impl Operation for Flatten {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::pool::Flatten))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let image = height * width * c;
        let mut y = PooledBuffer::uninitialised(inputs[0].len());
        for (from, to) in inputs[0].values().chunks_exact(image).zip(y.chunks_exact_mut(image)) {
            transpose(from, to, c);
        }
        Ok(Tensor::new(y, &[batch, image]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [_, height, width, c] = inputs[0].dims()?;
        let image = height * width * c;
        let mut dx = PooledBuffer::uninitialised(inputs[0].len());
        for (from, to) in gradient.values().chunks_exact(image).zip(dx.chunks_exact_mut(image)) {
            transpose(from, to, height * width);
        }
        Ok(vec![Some(Tensor::new(dx, inputs[0].shape()))])
    }
}

/// Transposes `from`, whose rows have `width` elements, into `to`. Works in tiles for cache efficiency.
pub(crate) fn transpose(from: &[f32], to: &mut [f32], width: usize) {
    const SIDE: usize = 16;
    let height = from.len() / width;
    for top in (0..height).step_by(SIDE) {
        let rows = (height - top).min(SIDE);
        for left in (0..width).step_by(SIDE) {
            for j in left..(left + SIDE).min(width) {
                for (i, v) in to[j * height + top..][..rows].iter_mut().enumerate() {
                    *v = from[(top + i) * width + j];
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ops::testing::{check_gradients, numbers, shapes, tensor},
        tape::Tape,
    };
    use proptest::strategy::Strategy;

    const HALVE: SlidingWindow = SlidingWindow { side: 2, stride: 2, padding: 0 };

    /// The gradient of the sum of all maxima.
    fn ones_back(x: &Tensor) -> Vec<f32> {
        let (y, tape) = Tape::record(|| max_pool(x, HALVE).unwrap());
        let ones = Tensor::new(vec![1.0; y.len()], y.shape());
        tape.gradients(&y, ones).unwrap().get(x).unwrap().values().to_vec()
    }

    #[test]
    fn the_whole_gradient_goes_to_the_maximum() {
        let x = tensor(&[1.0, 2.0, 3.0, 4.0], &[1, 2, 2, 1]).unwrap();
        assert_eq!(ones_back(&x), [0.0, 0.0, 0.0, 1.0]);
    }

    #[test]
    fn the_first_of_tied_maxima_gets_the_whole_gradient() {
        let x = tensor(&[5.0; 4], &[1, 2, 2, 1]).unwrap();
        assert_eq!(ones_back(&x), [1.0, 0.0, 0.0, 0.0]);
    }

    /// batch, height, width, channels, side, stride, padding
    fn naive(x: &[f64], [b, h, w, c, side, stride, padding]: [usize; 7]) -> Vec<f64> {
        let (oh, ow) = ((h + 2 * padding - side) / stride + 1, (w + 2 * padding - side) / stride + 1);
        let largest = |i: usize| {
            let (ci, ox, oy, bi) = (i % c, i / c % ow, i / c / ow % oh, i / c / ow / oh);
            let mut best = f64::NEG_INFINITY;
            for (y, column) in (0..side * side).map(|p| (oy * stride + p / side, ox * stride + p % side)) {
                if y >= padding && column >= padding && y - padding < h && column - padding < w {
                    best = best.max(x[((bi * h + y - padding) * w + column - padding) * c + ci]);
                }
            }
            best
        };
        (0..b * oh * ow * c).map(largest).collect()
    }

    fn check_maxima(case: [usize; 7]) {
        let [b, h, w, c, side, stride, padding] = case;
        let x = tensor(&numbers(b * h * w * c, side as u64), &[b, h, w, c]).unwrap();
        let window = SlidingWindow { side, stride, padding };
        check_gradients(&[x], &|t| max_pool(&t[0], window), &|v| naive(&v[0], case));
    }

    #[test]
    fn max_pool_matches_naive_loops_and_finite_differences() {
        for case in
            [[2, 4, 6, 3, 2, 2, 0], [1, 5, 7, 2, 2, 2, 0], [2, 7, 6, 5, 3, 2, 1], [1, 6, 6, 1, 3, 1, 1]]
        {
            check_maxima(case);
        }
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        let sizes = (1..=3_usize, 1..=7_usize, 1..=7_usize, 1..=5_usize);
        let windows = (1..=4_usize, 1..=3_usize, 0..=2_usize);
        let fitting = (sizes, windows)
            .prop_filter("the window fits", |((_, h, w, _), (side, _, padding))| {
                h.min(w) + 2 * padding >= *side && 2 * padding <= *side
            });
        shapes(32, &fitting, |((b, h, w, c), (side, stride, padding))| {
            check_maxima([b, h, w, c, side, stride, padding]);
        });
        shapes(16, &(1..=3_usize, 1..=5_usize, 1..=5_usize, 1..=6_usize), |(b, h, w, c)| {
            let x = [tensor(&numbers(b * h * w * c, 4), &[b, h, w, c]).unwrap()];
            check_gradients(&x, &|t| global_mean(&t[0]), &|v| {
                let pixels = |i: usize| (0..h * w).map(move |p| (i / c * h * w + p) * c + i % c);
                (0..b * c).map(|i| pixels(i).map(|at| v[0][at]).sum::<f64>() / (h * w) as f64).collect()
            });
            check_gradients(&x, &|t| flatten(&t[0]), &|v| {
                let from = |i: usize| (i / (c * h * w) * h * w + i % (h * w)) * c + i / (h * w) % c;
                (0..b * c * h * w).map(|i| v[0][from(i)]).collect()
            });
        });
    }

    #[test]
    fn nan_propagates() {
        let x = tensor(&[1.0, f32::NAN, 3.0, 4.0], &[1, 2, 2, 1]).unwrap();
        assert!(max_pool(&x, HALVE).unwrap().values()[0].is_nan());
    }
}
