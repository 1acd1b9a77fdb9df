//! Matrix products that also pack the left operand.
//!
//! Rows that are a multiple of 4 KiB apart map to the same L1 cache sets and evict each other. This happens
//! with the rows of one time step or of a transposed activation. If many panels need such rows, they are
//! first copied into a contiguous buffer. The order of summation does not change.

use super::{
    BLOCK, MatrixView, OutputMatrix,
    pack::panels,
    tile::{MicroKernel, TileArgs, TileRowOffsets},
    transpose::transpose,
    vector::prefetch,
};
use crate::{buffer::PooledBuffer, simd::vectorised};
use std::ops::Range;

/// Minimum number of columns in the right operand for which packing is worthwhile.
const MANY: usize = 128;
/// Number of `f32` elements in 4 KiB.
const PAGE: usize = 1_024;
/// Number of depth steps copied per tile at a time. The same number of following steps is prefetched.
const STEPS: usize = 8;
/// Maximum width of one copy, regardless of the row count. Excess elements are overwritten by the next step
/// or land in the padding after the last.
const AT_ONCE: usize = 16;

/// Returns whether packing `a` is worthwhile for a right operand of `n` columns.
pub(super) fn is_worthwhile(a: MatrixView<'_>, n: usize) -> bool {
    n >= MANY && (a.row == 1 || a.row.is_multiple_of(PAGE))
}

/// Multiplies the first `m` rows and the `depth` range of `a` by packed panels of `n` columns.
#[allow(unsafe_code, reason = "the kernel takes pointers; every bound is checked here")]
pub(super) fn multiply(
    kernel: MicroKernel,
    mut c: OutputMatrix<'_>,
    a: MatrixView<'_>,
    m: usize,
    depth: Range<usize>,
    right: &[f32],
    n: usize,
) {
    let run = depth.len();
    if m == 0 || n == 0 || run == 0 {
        return;
    }
    c.check(m, n);
    let a = MatrixView { data: &a.data[depth.start * a.column..], ..a };
    let tiles: Vec<Range<usize>> = kernel.tiles(0..m).collect();
    let at_once = (BLOCK / (run * kernel.rows)).clamp(1, tiles.len());
    let room = run * kernel.rows + AT_ONCE;
    let mut near = PooledBuffer::uninitialised(at_once * room);
    for block in tiles.chunks(at_once) {
        pack_tiles(kernel, a, run, block, &mut near);
        let mut rest = right;
        for (column, used, width) in panels(kernel, n) {
            let (panel, tail) = rest.split_at(run * width);
            rest = tail;
            for (rows, left) in block.iter().zip(near.chunks_exact(room)) {
                let (result, base, base_stride) = c.place(rows.start, column);
                let tile = TileArgs {
                    left: left.as_ptr(),
                    starts: TileRowOffsets::Every(1),
                    rows: rows.len(),
                    column: rows.len(),
                    run,
                    segments: &0,
                    count: 1,
                    right: panel.as_ptr(),
                    apart: None,
                    result,
                    stride: c.stride,
                    columns: used,
                    add: c.add,
                    base,
                    base_stride,
                };
                // SAFETY: `left` holds `run` steps of `rows` elements, and `panel` holds `run` steps of its
                // width. The output is borrowed exclusively and its rows do not overlap. The CPU supports the
                // kernel.
                unsafe { (kernel.run)(&tile) }
            }
        }
    }
}

/// Packs each tile's rows into an equal part of `near`, so that the elements of one depth step are
/// contiguous.
fn pack_tiles(kernel: MicroKernel, a: MatrixView<'_>, run: usize, tiles: &[Range<usize>], near: &mut [f32]) {
    let room = run * kernel.rows + AT_ONCE;
    if a.row != 1 {
        for (rows, to) in tiles.iter().zip(near.chunks_exact_mut(room)) {
            let from = MatrixView { data: &a.data[rows.start * a.row..], ..a };
            transpose(kernel, from, rows.len(), run, to, rows.len());
        }
        return;
    }
    vectorised(
        #[inline(always)]
        || {
            for top in (0..run).step_by(STEPS) {
                for (rows, to) in tiles.iter().zip(near.chunks_exact_mut(room)) {
                    for p in top..run.min(top + STEPS) {
                        let from = &a.data[p * a.column + rows.start..];
                        let to = &mut to[p * rows.len()..];
                        prefetch(from.as_ptr().wrapping_add(STEPS * a.column));
                        match kernel.lanes {
                            8 => copy::<8>(from, to, rows.len()),
                            _ => copy::<AT_ONCE>(from, to, rows.len()),
                        }
                    }
                }
            }
        },
    );
}

/// Copies at least `count` elements, using a fixed-size copy of `N` if both slices are long enough.
#[inline(always)]
fn copy<const N: usize>(from: &[f32], to: &mut [f32], count: usize) {
    match (from.first_chunk::<N>(), to.first_chunk_mut::<N>()) {
        (Some(from), Some(to)) => *to = *from,
        _ => to[..count].copy_from_slice(&from[..count]),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            RowOffsets, SegmentedMatrix,
            pack::{pack, packed_length},
            tile::available,
        },
        *,
    };
    use crate::testing::numbers;

    #[test]
    fn packing_the_left_matrix_gives_identical_results() {
        for (m, n, k) in [(1, 1, 1), (5, 33, 17), (13, 130, 40), (30, 20, 700), (250, 9, 1_100)] {
            let (a, b) = (numbers(m * k, 1), numbers(k * n, 2));
            for (kernel, a) in available()
                .into_iter()
                .flat_map(|kernel| [(kernel, MatrixView::rows(&a, k)), (kernel, MatrixView::columns(&a, m))])
            {
                let depth = k / 3..k;
                let mut panels = vec![0.0; packed_length(kernel, depth.len(), n)];
                pack(kernel, MatrixView::rows(&b, n), depth.clone(), n, &mut panels);
                let mut in_place = numbers(m * n, 3);
                let mut near = in_place.clone();
                let left = SegmentedMatrix {
                    data: a.data,
                    rows: RowOffsets::Every { count: m, distance: a.row },
                    column: a.column,
                    run: depth.len(),
                    segments: &[depth.start * a.column],
                };
                super::super::multiply(kernel, OutputMatrix::add(&mut in_place, n), left, &panels, n);
                multiply(kernel, OutputMatrix::add(&mut near, n), a, m, depth, &panels, n);
                assert_eq!(near, in_place, "{m}×{n}×{k}, {}", kernel.name);
            }
        }
    }
}
