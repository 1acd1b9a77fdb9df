//! Prefetching of a few columns of a matrix, which no processor foresees: they are a line or two of each row.
//!
//! A core stalls once too many lines are on their way to it. So callers ask for a few rows at a time, between pieces of
//! other work.

use super::vector::prefetch;
use crate::buffer::LINE;
use std::ops::Range;

/// Columns that will be needed soon. Only their addresses are used, so they may lie beyond their matrix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Upcoming {
    start: *const f32,
    stride: usize,
    width: usize,
}

impl Upcoming {
    /// Names `width` columns of rows of `stride`, from the scalar at `start` on.
    pub(crate) fn new(matrix: &[f32], start: usize, stride: usize, width: usize) -> Self {
        Self { start: matrix.as_ptr().wrapping_add(start), stride, width }
    }

    /// Asks for some of the rows.
    #[inline]
    pub(crate) fn prefetch(self, rows: Range<usize>) {
        for row in rows {
            // From the right: the line in which a row begins may be shared with the columns that are in use.
            for column in (0..self.width).rev().step_by(LINE) {
                prefetch(self.start.wrapping_add(row * self.stride + column));
            }
        }
    }
}
