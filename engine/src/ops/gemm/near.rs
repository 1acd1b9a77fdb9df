//! Products whose left factor is brought into the kernel's order, too.
//!
//! Rows that lie a multiple of 4 KiB apart, as those of one time step or of a transposed activation do, have the same
//! few places in the nearest cache and push each other out of it. Where many panels need them, they are copied side by
//! side first. Every sum has the same terms in the same order as without that.

#[cfg(target_arch = "x86_64")]
use super::pack::block16;
use super::pack::panels;
use super::tile::{Kernel, ROWS_MAX, Tile};
use super::{BLOCK, Matrix, Target};
use crate::buffer::Buffer;
use crate::ops::math::vectorised;
use std::ops::Range;

/// Columns of the right factor from which on it pays.
const MANY: usize = 128;
/// Scalars in 4 KiB.
const PAGE: usize = 1_024;
/// Scalars that are copied at once, whatever the number of rows: what is too many is overwritten by the next step, or
/// lies behind the last one.
const AT_ONCE: usize = 16;

/// Whether it pays, for a right factor of `n` columns.
pub(super) fn pays(a: Matrix<'_>, n: usize) -> bool {
    n >= MANY && (a.row == 1 || a.row.is_multiple_of(PAGE))
}

/// Multiplies the first `m` rows of `a`, as deep as `depth` says, by packed panels of `n` columns.
#[allow(unsafe_code, reason = "the kernel takes pointers; every bound is checked here")]
pub(super) fn multiply(
    kernel: Kernel,
    mut c: Target<'_>,
    a: Matrix<'_>,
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
    let a = Matrix { data: &a.data[depth.start * a.column..], ..a };
    let count = m.div_ceil(kernel.rows);
    let tiles: Vec<Range<usize>> = (0..count).map(|i| m * i / count..m * (i + 1) / count).collect();
    let at_once = (BLOCK / (run * kernel.rows)).clamp(1, count);
    let room = run * kernel.rows + AT_ONCE;
    let mut near = Buffer::any(at_once * room);
    for block in tiles.chunks(at_once) {
        bring(kernel, a, run, block, &mut near);
        let mut rest = right;
        for (column, used, width) in panels(kernel, n) {
            let (panel, tail) = rest.split_at(run * width);
            rest = tail;
            for (rows, left) in block.iter().zip(near.chunks_exact(room)) {
                let (result, base, base_stride) = c.place(rows.start, column);
                let tile = Tile {
                    left: left.as_ptr(),
                    offsets: [0; ROWS_MAX],
                    rows: rows.len(),
                    adjacent: true,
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
                // SAFETY: `left` holds `run` steps of `rows`, `panel` as many of its width; the destination is
                // borrowed exclusively, and its rows do not overlap; the kernel suits this processor.
                unsafe { (kernel.run)(&tile) }
            }
        }
    }
}

/// Copies the rows of tiles to equal parts of `near`: at each step along the depth their scalars lie side by side.
fn bring(kernel: Kernel, a: Matrix<'_>, run: usize, tiles: &[Range<usize>], near: &mut [f32]) {
    let room = run * kernel.rows + AT_ONCE;
    if a.row != 1 {
        for (rows, to) in tiles.iter().zip(near.chunks_exact_mut(room)) {
            turn(kernel, Matrix { data: &a.data[rows.start * a.row..], ..a }, rows.len(), run, to);
        }
        return;
    }
    vectorised(
        #[inline(always)]
        || {
            for p in 0..run {
                let from = &a.data[p * a.column..];
                for (rows, to) in tiles.iter().zip(near.chunks_exact_mut(room)) {
                    let from = &from[rows.start..];
                    let to = &mut to[p * rows.len()..];
                    match (from.first_chunk::<AT_ONCE>(), to.first_chunk_mut::<AT_ONCE>()) {
                        (Some(from), Some(to)) => *to = *from,
                        _ => to[..rows.len()].copy_from_slice(&from[..rows.len()]),
                    }
                }
            }
        },
    );
}

/// Copies `count` rows of `a` that are contiguous (or not, which is slow), turned.
#[allow(unsafe_code, reason = "a transposition in registers")]
#[cfg_attr(
    not(target_arch = "x86_64"),
    allow(unused_mut, unused_variables, reason = "only x86-64 has a wide path")
)]
fn turn(kernel: Kernel, a: Matrix<'_>, count: usize, run: usize, to: &mut [f32]) {
    let mut done = 0;
    #[cfg(target_arch = "x86_64")]
    if a.column == 1 && kernel.lanes == 16 {
        done = run / 16 * 16;
        assert!(
            (count - 1) * a.row + done <= a.data.len() && run * count + AT_ONCE <= to.len(),
            "left factor too short"
        );
        for p in (0..done).step_by(16) {
            // SAFETY: `count` runs of 16 scalars lie in `a`, and 16 rows of 16 in `to`, each of which is written after
            // the one that reaches into it; a kernel of 16 lanes says that the processor has the instructions.
            unsafe { block16(a.data[p..].as_ptr(), a.row, count, to[p * count..].as_mut_ptr(), count) }
        }
    }
    for (p, to) in to.chunks_exact_mut(count).enumerate().take(run).skip(done) {
        for (r, to) in to.iter_mut().enumerate() {
            *to = a.data[r * a.row + p * a.column];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pack::{pack, packed_length};
    use super::super::tile::available;
    use super::super::{Left, Rows};
    use super::*;
    use crate::ops::testing::numbers;

    #[test]
    fn a_factor_that_is_brought_near_gives_the_same_bytes() {
        for (m, n, k) in [(1, 1, 1), (5, 33, 17), (13, 130, 40), (30, 20, 700), (250, 9, 1_100)] {
            let (a, b) = (numbers(m * k, 1), numbers(k * n, 2));
            for (kernel, a) in available()
                .into_iter()
                .flat_map(|kernel| [(kernel, Matrix::rows(&a, k)), (kernel, Matrix::columns(&a, m))])
            {
                let depth = k / 3..k;
                let mut panels = vec![0.0; packed_length(kernel, depth.len(), n)];
                pack(kernel, Matrix::rows(&b, n), depth.clone(), n, &mut panels);
                let mut in_place = numbers(m * n, 3);
                let mut near = in_place.clone();
                let left = Left {
                    data: a.data,
                    rows: Rows::Every { count: m, distance: a.row },
                    column: a.column,
                    run: depth.len(),
                    segments: &[depth.start * a.column],
                };
                super::super::multiply(kernel, Target::add(&mut in_place, n), left, &panels, n);
                multiply(kernel, Target::add(&mut near, n), a, m, depth, &panels, n);
                assert_eq!(near, in_place, "{m}×{n}×{k}, {}", kernel.name);
            }
        }
    }
}
