//! Converts images, filters and gradients to and from the Winograd domain.
//!
//! Transformed data is laid out as the matrix kernel reads it, in panels of channels. Each panel has one
//! matrix per point, with one row per image tile or per filter channel.

use super::transform::{self, LANES, Lanes, POINTS, SIDE, lanes, transform_2d};
use crate::{
    buffer::PooledBuffer,
    ops::{gemm::panel_width, patches::ConvGeometry},
};
use kernels::simd::vectorised;
use std::ops::Range;

/// Marker offset for a row or column outside the image. It stays out of bounds when other offsets are added
/// to it.
const OUTSIDE: usize = usize::MAX / 4;
static ZEROS: Lanes = [0.0; LANES];

/// Transformed data: one matrix per panel and transform point.
pub(super) struct TransformedTiles {
    pub(super) values: PooledBuffer,
    /// Columns of a matrix.
    pub(super) width: usize,
    /// Distance between the matrices of consecutive points. It is an odd number of cache lines, so that
    /// corresponding elements map to different cache sets.
    pub(super) stride: usize,
}

impl TransformedTiles {
    /// Allocates the matrices with unspecified contents.
    pub(super) fn any(panels: usize, rows: usize) -> Self {
        let width = panel_width();
        let stride = (rows * width).next_multiple_of(2 * LANES) + LANES;
        Self { values: PooledBuffer::uninitialised(panels * POINTS * stride), width, stride }
    }

    /// Returns the offset in `values` of the matrix for column panel `panel` and Winograd tile position
    /// `point`.
    pub(super) fn at(&self, panel: usize, point: usize) -> usize {
        (panel * POINTS + point) * self.stride
    }

    /// Returns each point's offset within a panel.
    fn steps(&self) -> [usize; POINTS] {
        std::array::from_fn(|point| point * self.stride)
    }

    /// Transforms part of the filters `[TAPS, TAPS, c, f]`. The rows are `channels`, and the columns are the
    /// filters from `first` on.
    pub(super) fn set_filters<const TAPS: usize>(
        &mut self,
        g: &ConvGeometry,
        weight: &[f32],
        channels: Range<usize>,
        first: usize,
    ) {
        let width = self.width;
        let steps = self.steps();
        // Copy the rows together first, because they are pages apart and could not be prefetched in time one
        // by one.
        let part = channels.len() * width;
        let mut near = PooledBuffer::uninitialised(TAPS * TAPS * part);
        for (tap, near) in near.chunks_exact_mut(part).enumerate() {
            let rows = &weight[(tap * g.channels + channels.start) * g.filters..];
            for (to, row) in near.chunks_exact_mut(width).zip(rows.chunks(g.filters)) {
                to.copy_from_slice(&row[first..first + width]);
            }
        }
        let taps = offsets_of_taps::<TAPS>(part);
        vectorised(
            #[inline(always)]
            || {
                for at in (0..part).step_by(LANES) {
                    let from = &near[at..];
                    let to = &mut self.values[at..];
                    transform_2d(
                        #[inline(always)]
                        |i, j| lanes(&from[taps[i][j]..]),
                        transform::filter::<TAPS>,
                        #[inline(always)]
                        |i, j, y| put(&mut to[steps[i * SIDE + j]..], y),
                    );
                }
            },
        );
    }

    /// Inverse-transforms the products and adds them to `dw` `[TAPS, TAPS, c, f]`. Their rows are the
    /// channels from `channel` on, and their columns the filters from `first` on.
    pub(super) fn add_taps<const TAPS: usize>(
        &self,
        g: &ConvGeometry,
        dw: &mut [f32],
        channel: usize,
        first: usize,
    ) {
        let width = self.width;
        let steps = self.steps();
        let part = width * width;
        let mut near = PooledBuffer::uninitialised(TAPS * TAPS * part);
        let taps = offsets_of_taps::<TAPS>(part);
        vectorised(
            #[inline(always)]
            || {
                for at in (0..part).step_by(LANES) {
                    let from = &self.values[at..];
                    let to = &mut near[at..];
                    transform_2d(
                        #[inline(always)]
                        |i, j| lanes(&from[steps[i * SIDE + j]..]),
                        transform::taps::<TAPS>,
                        #[inline(always)]
                        |i, j, y| put(&mut to[taps[i][j]..], y),
                    );
                }
                for (tap, near) in near.chunks_exact(part).enumerate() {
                    let rows = &mut dw[(tap * g.channels + channel) * g.filters..];
                    for (row, near) in rows.chunks_mut(g.filters).zip(near.chunks_exact(width)) {
                        for (to, near) in row[first..first + width].iter_mut().zip(near) {
                            *to += near;
                        }
                    }
                }
            },
        );
    }
}

/// Returns the offset of each tap by row and column, given `part` elements per tap.
fn offsets_of_taps<const TAPS: usize>(part: usize) -> [[usize; TAPS]; TAPS] {
    std::array::from_fn(|i| std::array::from_fn(|j| (i * TAPS + j) * part))
}

#[inline(always)]
fn put(to: &mut [f32], y: Lanes) {
    for (to, y) in to[..LANES].iter_mut().zip(y) {
        *to = y;
    }
}

/// The tiling of a convolution's input or output images, with `RESULTS` × `RESULTS` outputs per tile.
#[derive(Debug, Clone, Copy)]
pub(super) struct ImageTiling<const RESULTS: usize> {
    height: usize,
    width: usize,
    channels: usize,
    padding: usize,
    /// Number of tiles per row.
    across: usize,
    /// Number of tiles per image.
    pub(super) tiles: usize,
}

impl<const RESULTS: usize> ImageTiling<RESULTS> {
    /// Returns the tiling of a convolution's input.
    pub(super) fn input(g: &ConvGeometry) -> Self {
        let ConvGeometry { height, width, channels, .. } = *g;
        Self { height, width, channels, padding: g.window.padding, ..Self::output(g) }
    }

    /// Returns the tiling of a convolution's output.
    pub(super) fn output(g: &ConvGeometry) -> Self {
        let across = g.columns.div_ceil(RESULTS);
        let tiles = across * g.rows.div_ceil(RESULTS);
        Self { height: g.rows, width: g.columns, channels: g.filters, padding: 0, across, tiles }
    }

    /// Returns the number of elements in an image.
    pub(super) fn scalars(&self) -> usize {
        self.height * self.width * self.channels
    }

    /// Offsets of the rows and of the columns of a tile.
    #[inline(always)]
    fn offsets<const N: usize>(&self, tile: usize) -> ([usize; N], [usize; N]) {
        let y = tile / self.across * RESULTS;
        let x = tile % self.across * RESULTS;
        let offset = |place: usize, extent: usize, distance: usize| {
            let place = place.wrapping_sub(self.padding);
            if place < extent { place * distance } else { OUTSIDE }
        };
        (
            std::array::from_fn(|i| offset(y + i, self.height, self.width * self.channels)),
            std::array::from_fn(|j| offset(x + j, self.width, self.channels)),
        )
    }

    /// Transforms all tiles of `images`.
    pub(super) fn read<const N: usize>(
        &self,
        images: &[f32],
        transform: impl Fn([f32; N]) -> [f32; SIDE],
    ) -> TransformedTiles {
        let count = images.len() / self.scalars() * self.tiles;
        let mut points = TransformedTiles::any(self.channels / panel_width(), count);
        let width = points.width;
        let steps = points.steps();
        vectorised(
            #[inline(always)]
            || {
                for tile in 0..count {
                    let image = &images[tile / self.tiles * self.scalars()..][..self.scalars()];
                    let (rows, columns) = self.offsets::<N>(tile % self.tiles);
                    for first in (0..self.channels).step_by(LANES) {
                        let at = points.at(first / width, 0) + tile * width + first % width;
                        let to = &mut points.values[at..];
                        transform_2d(
                            #[inline(always)]
                            |i, j| {
                                let at = rows[i] + columns[j] + first;
                                lanes(image.get(at..at + LANES).unwrap_or(&ZEROS))
                            },
                            &transform,
                            #[inline(always)]
                            |i, j, y| put(&mut to[steps[i * SIDE + j]..], y),
                        );
                    }
                }
            },
        );
        points
    }

    /// Inverse-transforms `products` into all tiles of `images`, for the channels from `first` on.
    pub(super) fn write(&self, products: &TransformedTiles, images: &mut [f32], first: usize) {
        let count = images.len() / self.scalars() * self.tiles;
        let width = products.width;
        let steps = products.steps();
        vectorised(
            #[inline(always)]
            || {
                for tile in 0..count {
                    let image = &mut images[tile / self.tiles * self.scalars()..][..self.scalars()];
                    let (rows, columns) = self.offsets::<RESULTS>(tile % self.tiles);
                    for l in (0..width).step_by(LANES) {
                        let from = &products.values[tile * width + l..];
                        transform_2d(
                            #[inline(always)]
                            |i, j| lanes(&from[steps[i * SIDE + j]..]),
                            transform::results::<RESULTS>,
                            #[inline(always)]
                            |i, j, y| {
                                let at = rows[i] + columns[j] + first + l;
                                if let Some(to) = image.get_mut(at..at + LANES) {
                                    put(to, y);
                                }
                            },
                        );
                    }
                }
            },
        );
    }
}
