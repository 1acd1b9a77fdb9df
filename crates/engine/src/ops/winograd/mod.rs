//! Convolution with 3×3 or 5×5 windows of stride 1 by fewer multiplications: Winograd's F(4×4, 3×3) and F(2×2, 5×5)
//! (Lavin and Gray 2016, arXiv:1509.09308).
//!
//! A tile of 4×4 or 2×2 results comes from one of 6×6 pixels. Pixels and filters are brought to 36 points, where
//! the convolution is a product over channels at each point: 36 multiplications in the place of 144 or 100. The gradient
//! of the filters is the transpose of that (products over tiles), that of the input a convolution again.
//! Filters are transformed piece by piece where they are used: in the nearest caches that costs less than to
//! keep all of them, which are up to four times as large as the weights.
//!
//! This way is taken where channels and filters come in 32s and there are at least eight tiles, half full or
//! more. Shapes alone decide, since its bytes are not those of the direct way; they are the same on every
//! processor.
//!
//! Its error, relative to the largest value, stays below 5e-6; that of the direct way is 0.3e-6.

mod tiles;
mod transform;

use super::gemm::{Left, Rows, Target, product_panel};
use super::patches::Geometry;
use std::ops::Range;
use tiles::{Field, Points};
use transform::POINTS;

/// Channels that one pass of the kernel takes. Part of the result's definition.
const DEPTH: usize = 64;
/// Tiles that are worked on at once: enough to be worth a transform of the filters, few enough for the
/// nearer caches.
const TILES: usize = 128;
/// Channels and filters come in multiples of the widest panel.
const CHANNELS: usize = 32;
/// Fewer tiles are not worth a transform of the filters.
const FEWEST: usize = 8;

/// Whether this way is the faster one: a matter of shapes alone.
pub(super) fn pays(g: &Geometry) -> bool {
    let has_tiles = match g.window.side {
        3 => fills_tiles::<4>(g),
        // By one image: DP-SGD computes these in batches, and a record's gradient must not depend on who else is drawn.
        5 => fills_tiles::<2>(&Geometry { batch: 1, ..*g }),
        _ => false,
    };
    has_tiles
        && g.window.stride == 1
        && g.channels.is_multiple_of(CHANNELS)
        && g.filters.is_multiple_of(CHANNELS)
}

/// Tells whether there are enough tiles, half full or more.
fn fills_tiles<const RESULTS: usize>(g: &Geometry) -> bool {
    let tiles = Field::<RESULTS>::output(g).tiles;
    g.batch * tiles >= FEWEST && 2 * g.places() >= RESULTS * RESULTS * tiles
}

/// Images that are worked on at once, of so many tiles each.
fn group(g: &Geometry, tiles: usize) -> usize {
    let rounds = g.batch.div_ceil(TILES.div_ceil(tiles)).max(1);
    g.batch.div_ceil(rounds).max(1)
}

/// Writes to `y` the convolution of images with filters `[side, side, c, f]`; calls `each` with parts of it.
pub(super) fn convolve(g: &Geometry, x: &[f32], weight: &[f32], y: &mut [f32], each: &dyn Fn(&mut [f32])) {
    match g.window.side {
        3 => convolve_tiles::<3, 4>(g, x, weight, y, each),
        _ => convolve_tiles::<5, 2>(g, x, weight, y, each),
    }
}

/// Adds to `dw` `[side, side, c, f]` the gradient from some images and the gradient of their results.
pub(super) fn weight_gradient(g: &Geometry, x: &[f32], dy: &[f32], dw: &mut [f32]) {
    match g.window.side {
        3 => add_tiles_gradient::<3, 4>(g, x, dy, dw),
        _ => add_tiles_gradient::<5, 2>(g, x, dy, dw),
    }
}

fn convolve_tiles<const TAPS: usize, const RESULTS: usize>(
    g: &Geometry,
    x: &[f32],
    weight: &[f32],
    y: &mut [f32],
    each: &dyn Fn(&mut [f32]),
) {
    let input = Field::<RESULTS>::input(g);
    let output = Field::<RESULTS>::output(g);
    let group = group(g, output.tiles);
    let mut filters = Points::any(1, DEPTH.min(g.channels));
    for (x, y) in x.chunks(group * input.scalars()).zip(y.chunks_mut(group * output.scalars())) {
        let count = y.len() / output.scalars() * output.tiles;
        let images = input.read(x, transform::image);
        let mut products = Points::any(1, count);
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

/// Products of some channels of images with as many of filters at all points: the first ones replace, others
/// are added to those of the channels before.
fn multiply(images: &Points, channels: Range<usize>, filters: &Points, to: &mut Points, count: usize) {
    let width = images.width;
    let panels = channels.start / width..channels.end / width;
    let segments: Vec<usize> = panels.map(|panel| images.at(panel, 0)).collect();
    for point in 0..POINTS {
        let left = Left {
            data: &images.values[images.at(0, point)..],
            rows: Rows::Every { count, distance: width },
            column: 1,
            run: width,
            segments: &segments,
        };
        let at = to.at(0, point);
        let matrix = &mut to.values[at..];
        let target =
            if channels.start == 0 { Target::replace(matrix, width) } else { Target::add(matrix, width) };
        product_panel(target, left, &filters.values[filters.at(0, point)..]);
    }
}

fn add_tiles_gradient<const TAPS: usize, const RESULTS: usize>(
    g: &Geometry,
    x: &[f32],
    dy: &[f32],
    dw: &mut [f32],
) {
    let input = Field::<RESULTS>::input(g);
    let output = Field::<RESULTS>::output(g);
    let group = group(g, output.tiles);
    for (x, dy) in x.chunks(group * input.scalars()).zip(dy.chunks(group * output.scalars())) {
        let count = dy.len() / output.scalars() * output.tiles;
        let images = input.read(x, transform::image);
        let slopes = output.read(dy, transform::slopes::<RESULTS>);
        let width = images.width;
        let mut products = Points::any(1, width);
        for channel in (0..g.channels).step_by(width) {
            for first in (0..g.filters).step_by(width) {
                for point in 0..POINTS {
                    let left = Left {
                        data: &images.values[images.at(channel / width, point)..],
                        rows: Rows::Every { count: width, distance: 1 },
                        column: width,
                        run: count,
                        segments: &[0],
                    };
                    let at = products.at(0, point);
                    let target = Target::replace(&mut products.values[at..], width);
                    product_panel(target, left, &slopes.values[slopes.at(first / width, point)..]);
                }
                products.add_taps::<TAPS>(g, dw, channel, first);
            }
        }
    }
}

#[cfg(test)]
mod tests;
