//! Winograd convolution, F(4×4, 3×3) and F(2×2, 5×5), for stride 1 (Lavin and Gray 2016, arXiv:1509.09308).
//!
//! Each 6×6 input tile gives a 4×4 or 2×2 output tile. Inputs and filters are transformed to 36 points, and
//! at each point the convolution is a product over channels. That takes 36 multiplications instead of 144
//! or 100. The filter gradient is the transposed computation, with products over tiles. The input gradient is
//! another convolution.
//!
//! Filters are transformed in pieces just before use. In cache, that is cheaper than storing all transformed
//! filters, which are up to four times as large as the weights.
//!
//! This path is used if the channel and filter counts are multiples of 32 and there are at least eight tiles,
//! half full or more. The choice depends only on shapes, because the results differ slightly from those of
//! direct convolution. They are bit-identical on every CPU.
//!
//! The error relative to the largest value stays below 5e-6, compared with 0.3e-6 for direct convolution.

mod tiles;
mod transform;

use super::{
    gemm::{OutputMatrix, RowOffsets, SegmentedMatrix, product_panel},
    patches::ConvGeometry,
};
use std::ops::Range;
use tiles::{ImageTiling, TransformedTiles};
use transform::POINTS;

/// Number of channels per kernel pass. Changing it changes the last bits of the results.
const DEPTH: usize = 64;
/// Target number of tiles per group. It is large enough to amortise the filter transform, and small enough to
/// stay in cache.
const TILES: usize = 128;
/// Channel and filter counts must be multiples of this, the widest panel.
const CHANNELS: usize = 32;
/// Minimum number of tiles that justifies the filter transform.
const FEWEST: usize = 8;

/// Returns whether Winograd is faster than direct convolution. The answer depends only on shapes.
pub(super) fn is_faster(g: &ConvGeometry) -> bool {
    let has_tiles = match g.window.side {
        3 => fills_tiles::<4>(g),
        // Decide as if for a single image. DP-SGD batches these layers, and an example's gradient must not
        // depend on which others are sampled.
        5 => fills_tiles::<2>(&ConvGeometry { batch: 1, ..*g }),
        _ => false,
    };
    has_tiles
        && g.window.stride == 1
        && g.channels.is_multiple_of(CHANNELS)
        && g.filters.is_multiple_of(CHANNELS)
}

/// Returns whether there are enough tiles, and they are at least half full on average.
fn fills_tiles<const RESULTS: usize>(g: &ConvGeometry) -> bool {
    let tiles = ImageTiling::<RESULTS>::output(g).tiles;
    g.batch * tiles >= FEWEST && 2 * g.places() >= RESULTS * RESULTS * tiles
}

/// Returns the number of images processed per group, given the `tiles` per image.
fn group(g: &ConvGeometry, tiles: usize) -> usize {
    let rounds = g.batch.div_ceil(TILES.div_ceil(tiles)).max(1);
    g.batch.div_ceil(rounds).max(1)
}

/// Convolves the images `x` with filters `[side, side, c, f]` into `y`. Calls `each` on every finished part
/// of `y`.
pub(super) fn convolve(
    g: &ConvGeometry,
    x: &[f32],
    weight: &[f32],
    y: &mut [f32],
    each: &dyn Fn(&mut [f32]),
) {
    match g.window.side {
        3 => convolve_tiles::<3, 4>(g, x, weight, y, each),
        _ => convolve_tiles::<5, 2>(g, x, weight, y, each),
    }
}

/// Adds the filter gradient to `dw` `[side, side, c, f]`, given the images `x` and the output gradient `dy`.
pub(super) fn weight_gradient(g: &ConvGeometry, x: &[f32], dy: &[f32], dw: &mut [f32]) {
    match g.window.side {
        3 => add_tiles_gradient::<3, 4>(g, x, dy, dw),
        _ => add_tiles_gradient::<5, 2>(g, x, dy, dw),
    }
}

fn convolve_tiles<const TAPS: usize, const RESULTS: usize>(
    g: &ConvGeometry,
    x: &[f32],
    weight: &[f32],
    y: &mut [f32],
    each: &dyn Fn(&mut [f32]),
) {
    let input = ImageTiling::<RESULTS>::input(g);
    let output = ImageTiling::<RESULTS>::output(g);
    let group = group(g, output.tiles);
    let mut filters = TransformedTiles::any(1, DEPTH.min(g.channels));
    for (x, y) in x.chunks(group * input.scalars()).zip(y.chunks_mut(group * output.scalars())) {
        let count = y.len() / output.scalars() * output.tiles;
        let images = input.read(x, transform::image);
        let mut products = TransformedTiles::any(1, count);
        for first in (0..g.filters).step_by(filters.width) {
            for channel in (0..g.channels).step_by(DEPTH) {
                let channels = channel..(channel + DEPTH).min(g.channels);
                filters.set_filters::<TAPS>(g, weight, channels.clone(), first);
                multiply(&images, channels, &filters, &mut products, count);
            }
            output.write(&products, y, first);
        }
        each(y);
    }
}

/// Multiplies a range of the images' channels by the filters at every point. The first range overwrites `to`,
/// and later ranges accumulate.
fn multiply(
    images: &TransformedTiles,
    channels: Range<usize>,
    filters: &TransformedTiles,
    to: &mut TransformedTiles,
    count: usize,
) {
    let width = images.width;
    let panels = channels.start / width..channels.end / width;
    let segments: Vec<usize> = panels.map(|panel| images.at(panel, 0)).collect();
    for point in 0..POINTS {
        let left = SegmentedMatrix {
            data: &images.values[images.at(0, point)..],
            rows: RowOffsets::Every { count, distance: width },
            column: 1,
            run: width,
            segments: &segments,
        };
        let at = to.at(0, point);
        let matrix = &mut to.values[at..];
        let target = if channels.start == 0 {
            OutputMatrix::replace(matrix, width)
        } else {
            OutputMatrix::add(matrix, width)
        };
        product_panel(target, left, &filters.values[filters.at(0, point)..]);
    }
}

fn add_tiles_gradient<const TAPS: usize, const RESULTS: usize>(
    g: &ConvGeometry,
    x: &[f32],
    dy: &[f32],
    dw: &mut [f32],
) {
    let input = ImageTiling::<RESULTS>::input(g);
    let output = ImageTiling::<RESULTS>::output(g);
    let group = group(g, output.tiles);
    for (x, dy) in x.chunks(group * input.scalars()).zip(dy.chunks(group * output.scalars())) {
        let count = dy.len() / output.scalars() * output.tiles;
        let images = input.read(x, transform::image);
        let slopes = output.read(dy, transform::slopes::<RESULTS>);
        let width = images.width;
        let mut products = TransformedTiles::any(1, width);
        for channel in (0..g.channels).step_by(width) {
            for first in (0..g.filters).step_by(width) {
                for point in 0..POINTS {
                    let left = SegmentedMatrix {
                        data: &images.values[images.at(channel / width, point)..],
                        rows: RowOffsets::Every { count: width, distance: 1 },
                        column: width,
                        run: count,
                        segments: &[0],
                    };
                    let at = products.at(0, point);
                    let target = OutputMatrix::replace(&mut products.values[at..], width);
                    product_panel(target, left, &slopes.values[slopes.at(first / width, point)..]);
                }
                products.add_taps::<TAPS>(g, dw, channel, first);
            }
        }
    }
}

#[cfg(test)]
mod tests;
