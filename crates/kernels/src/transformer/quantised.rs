//! Linear layers whose weight stays encoded. A product decodes one cache-sized tile at a time.
//!
//! Activations are not quantised, so the result is that of the decoded weight in `f32`.

use crate::{
    buffer::LINE,
    gemm::{MatrixView, OutputMatrix, product},
    transformer::{Matrix, format::WeightFormat},
};
use std::{collections::TryReserveError, ops::Range};

/// The inner dimension of a tile. It determines the order of summation, so it is equal on all machines.
const TILE_DEPTH: usize = 256;
const TILE_COLUMNS: usize = 64;
/// A multiple of both sides of a tile.
const STRIP: usize = 256;
/// The size of the part of the result that is accumulated at a time.
const PART_ROWS: usize = 512;
const PART_COLUMNS: usize = 2_048;

/// A matrix in a [`WeightFormat`]. As a weight it is `[outputs, inputs]`.
#[derive(Debug)]
pub struct QuantisedMatrix {
    format: WeightFormat,
    rows: usize,
    columns: usize,
    /// Each strip holds [`STRIP`] columns of every row, so that a tile is read from consecutive memory.
    strips: Vec<Vec<u8>>,
}

impl QuantisedMatrix {
    /// Creates an empty matrix with room for `rows` rows.
    ///
    /// # Panics
    /// If a row is not a whole, positive number of blocks.
    pub fn with_capacity(format: WeightFormat, rows: usize, columns: usize) -> Result<Self, TryReserveError> {
        assert!(columns > 0 && columns.is_multiple_of(format.block_size()), "a row has an incomplete block");
        let mut strips = vec![Vec::new(); columns.div_ceil(STRIP)];
        for (strip, columns) in strips.iter_mut().zip(split(0..columns, STRIP)) {
            strip.try_reserve_exact(rows * format.bytes(columns.len()))?;
        }
        Ok(Self { format, rows: 0, columns, strips })
    }

    /// Encodes and appends whole rows.
    pub fn push_rows(&mut self, values: &[f32]) {
        for row in self.format.encode(values).chunks_exact(self.format.bytes(self.columns)) {
            for (strip, part) in self.strips.iter_mut().zip(row.chunks(self.format.bytes(STRIP))) {
                strip.extend_from_slice(part);
            }
            self.rows += 1;
        }
    }

    /// Returns the numbers of rows and columns.
    pub fn shape(&self) -> [usize; 2] {
        [self.rows, self.columns]
    }

    /// Returns the format of the rows.
    pub fn format(&self) -> WeightFormat {
        self.format
    }

    /// Returns the bytes of some `rows`, in row-major order.
    pub fn encoded_rows(&self, rows: Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(rows.len() * self.format.bytes(self.columns));
        for row in rows {
            for strip in &self.strips {
                let stride = strip.len() / self.rows;
                bytes.extend_from_slice(&strip[row * stride..][..stride]);
            }
        }
        bytes
    }

    /// Decodes the rows with these indices.
    pub fn select_rows(&self, rows: &[u32]) -> Vec<f32> {
        let mut values = vec![0.0; rows.len() * self.columns];
        for (&row, values) in rows.iter().zip(values.chunks_exact_mut(self.columns)) {
            for columns in split(0..self.columns, STRIP) {
                self.decode(row as usize, &columns, &mut values[columns.clone()]);
            }
        }
        values
    }

    /// Returns `x Wᵀ + bias`. `bias` may be empty.
    pub fn forward(&self, x: Matrix<'_>, bias: &[f32]) -> Vec<f32> {
        let mut y = self.multiply(x, true);
        if !bias.is_empty() {
            y.chunks_exact_mut(bias.len()).for_each(|row| crate::vector::axpy(row, 1.0, bias));
        }
        y
    }

    /// Returns `dy W`.
    pub fn input_gradient(&self, dy: Matrix<'_>) -> Vec<f32> {
        self.multiply(dy, false)
    }

    /// Fills `tile` with some `columns` of the rows from `first_row` on. They must lie in one strip.
    fn decode(&self, first_row: usize, columns: &Range<usize>, tile: &mut [f32]) {
        let strip = &self.strips[columns.start / STRIP];
        let stride = strip.len() / self.rows;
        let bytes = &strip[first_row * stride + self.format.bytes(columns.start % STRIP)..];
        self.format.decode_rows(bytes, stride, columns.len(), tile);
    }

    /// Multiplies `x` by the matrix or its transpose.
    ///
    /// The widths of large models are multiples of the page size, so their rows evict each other from the
    /// cache. Both `x` and the sums are therefore kept in compact buffers.
    fn multiply(&self, x: Matrix<'_>, is_transposed: bool) -> Vec<f32> {
        const STRIDE: usize = TILE_DEPTH + LINE;
        let width = self.shape()[usize::from(!is_transposed)];
        let mut y = vec![0.0; x.rows * width];
        let height = x.rows.div_ceil(x.rows.div_ceil(PART_ROWS).max(1)).max(1);
        let sizes = [
            height * STRIDE,
            TILE_DEPTH * TILE_COLUMNS,
            height * PART_COLUMNS.min(width.next_multiple_of(TILE_COLUMNS)),
        ];
        let mut buffers = sizes.map(|size| vec![0.0; size + LINE]);
        let [left, tile, sums] = buffers.each_mut().map(|buffer| aligned(buffer));
        for rows in split(0..x.rows, height) {
            for part in split(0..width, PART_COLUMNS) {
                let tiles = split(part, TILE_COLUMNS);
                for depth in split(0..x.columns, TILE_DEPTH) {
                    for (row, copy) in rows.clone().zip(left.chunks_mut(STRIDE)) {
                        copy[..depth.len()].copy_from_slice(&x.row(row)[depth.clone()]);
                    }
                    for (columns, sums) in tiles.clone().zip(sums.chunks_mut(height * TILE_COLUMNS)) {
                        let tile = &mut tile[..depth.len() * columns.len()];
                        let right = if is_transposed {
                            self.decode(columns.start, &depth, tile);
                            MatrixView::columns(tile, depth.len())
                        } else {
                            self.decode(depth.start, &columns, tile);
                            MatrixView::rows(tile, columns.len())
                        };
                        let output = if depth.start == 0 { OutputMatrix::replace } else { OutputMatrix::add };
                        let size = [rows.len(), columns.len(), depth.len()];
                        product(size, output(sums, TILE_COLUMNS), MatrixView::rows(left, STRIDE), right);
                    }
                }
                for (index, row) in rows.clone().enumerate() {
                    for (columns, sums) in tiles.clone().zip(sums.chunks(height * TILE_COLUMNS)) {
                        let sums = &sums[index * TILE_COLUMNS..][..columns.len()];
                        y[row * width..][columns].copy_from_slice(sums);
                    }
                }
            }
        }
        y
    }
}

/// Returns the part of `buffer` that starts at a cache line.
fn aligned(buffer: &mut [f32]) -> &mut [f32] {
    let skipped = buffer.as_ptr().addr().wrapping_neg() / size_of::<f32>() % LINE;
    &mut buffer[skipped..]
}

/// Splits `range` into consecutive ranges of at most `length`.
fn split(range: Range<usize>, length: usize) -> impl Iterator<Item = Range<usize>> + Clone {
    let end = range.end;
    range.step_by(length).map(move |start| start..end.min(start + length))
}
