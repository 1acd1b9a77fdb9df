//! The inner kernel: a tile of the result stays in registers while the whole depth passes by.
//!
//! Rows of the left factor are read where they lie, each from its own offset, so that a convolution
//! needs no matrix of patches: its rows are places of the window in the image. The right factor comes
//! in panels (see `pack`), one contiguous run.

#![allow(unsafe_code, reason = "a matrix kernel; `multiply` in `mod.rs` checks every bound")]

use super::sparse::Strip;
use super::transpose::Square;
use super::vector::{Plain, Vector, prefetch};
use crate::buffer::LINE;
use std::ops::Range;
use std::sync::LazyLock;

/// Steps along the depth by which the factors are prefetched, since they do not fit the nearest cache.
const AHEAD: usize = 16;
/// Steps between two advances of the rows' pointers. An advance at every step would be a quarter of all instructions,
/// which shows where two threads share a core.
const UNROLLED: usize = 4;
/// Fewest rows of a tile that is unrolled: smaller ones are rare, and would only take time to compile.
const UNROLLED_ROWS: usize = 5;

/// Offsets of the rows of a tile's left factor.
#[derive(Debug, Clone, Copy)]
pub(super) enum Starts {
    /// Multiples of this distance.
    Every(usize),
    /// A list of them.
    At(*const usize),
}

/// One call of the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tile {
    /// First element of the left factor, before any offset.
    pub(super) left: *const f32,
    /// Starts of its rows.
    pub(super) starts: Starts,
    /// Rows in use, at least 1.
    pub(super) rows: usize,
    /// Distance of one step along the depth.
    pub(super) column: usize,
    /// Steps in a segment.
    pub(super) run: usize,
    /// Offsets of the segments.
    pub(super) segments: *const usize,
    pub(super) count: usize,
    /// The panel of the right factor.
    pub(super) right: *const f32,
    /// Distance of its rows, if it is not packed.
    pub(super) apart: Option<usize>,
    /// The result, rows of `stride`.
    pub(super) result: *mut f32,
    pub(super) stride: usize,
    /// Columns in use, at least 1 and at most two registers.
    pub(super) columns: usize,
    /// Add to what lies at `base` instead of writing the product alone.
    pub(super) add: bool,
    /// The result itself, or what stands in for it.
    pub(super) base: *const f32,
    /// Distance of its rows.
    pub(super) base_stride: usize,
}

/// A kernel for one kind of processor.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel {
    /// The instructions that it needs.
    pub(super) name: &'static str,
    /// Columns of a narrow panel; a full one has twice as many.
    pub(super) lanes: usize,
    /// Rows of a full tile.
    pub(super) rows: usize,
    /// Computes a tile.
    ///
    /// Safety: every element that the tile names lies in borrowed memory, the result in exclusively
    /// borrowed memory, and the processor has the kernel's instructions.
    pub(super) run: unsafe fn(&Tile),
    /// Computes a strip of a product without its zeros.
    ///
    /// Safety: each term has a coefficient and a strip that can be read, and the processor has the kernel's instructions.
    pub(super) strip: unsafe fn(&mut Strip<'_>),
    /// Transposes in registers, if there are instructions for it.
    pub(super) square: Option<Square>,
}

impl Kernel {
    /// Width of a panel with so many columns in use.
    pub(super) fn width(self, used: usize) -> usize {
        if used > self.lanes { 2 * self.lanes } else { self.lanes }
    }

    /// The rows of each tile: as few tiles as can be, and as equal.
    pub(super) fn tiles(self, rows: Range<usize>) -> impl Iterator<Item = Range<usize>> + Clone {
        let count = rows.len().div_ceil(self.rows);
        let least = rows.len() / count.max(1);
        let larger = rows.len() - least * count;
        let start = move |i: usize| rows.start + i * least + i.min(larger);
        (0..count).map(move |i| start(i)..start(i + 1))
    }
}

/// The fastest kernel that this processor can run.
pub(super) static BEST: LazyLock<Kernel> = LazyLock::new(|| *available().last().expect("one is plain Rust"));

/// All kernels that this processor can run, slowest first.
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_mut, reason = "only x86-64 has a wide path"))]
pub(super) fn available() -> Vec<Kernel> {
    let mut kernels = vec![Kernel {
        name: "plain Rust",
        lanes: 8,
        rows: 6,
        run: plain::run,
        strip: plain::strip,
        square: None,
    }];
    #[cfg(target_arch = "x86_64")]
    {
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") {
            let square: Square = super::transpose::avx2;
            kernels.push(Kernel {
                name: "AVX2",
                lanes: 8,
                rows: 6,
                run: avx2::run,
                strip: avx2::strip,
                square: Some(square),
            });
        }
        if is_x86_feature_detected!("avx512f") {
            let square: Square = super::transpose::avx512;
            kernels.push(Kernel {
                name: "AVX-512",
                lanes: 16,
                rows: 12,
                run: avx512::run,
                strip: avx512::strip,
                square: Some(square),
            });
        }
    }
    kernels
}

/// SAFETY: as `Kernel::run`, with at least `R` rows and more than `(N - 1) · LANES` columns.
#[inline(always)]
unsafe fn compute<V: Vector, const R: usize, const N: usize, const ADJACENT: bool, const PACKED: bool>(
    t: &Tile,
) {
    // SAFETY: the caller's contract.
    unsafe {
        let mut sums = [[V::splat(0.0); N]; R];
        let offsets: [usize; R] = match t.starts {
            Starts::Every(distance) => std::array::from_fn(|r| r * distance),
            Starts::At(offsets) => offsets.cast::<[usize; R]>().read(),
        };
        let mut right = t.right;
        let apart = if PACKED { N * V::LANES } else { t.apart.unwrap_or_default() };
        // Distance of the steps in a left factor without gaps between them.
        let dense_column = if ADJACENT { R } else { 1 };
        let is_unrolled = N == 2 && R >= UNROLLED_ROWS && t.column == dense_column;
        // Rows of a large result lie far apart and in no cache; they come while the sums are formed.
        for r in 0..R {
            for line in 0..(N * V::LANES).div_ceil(LINE) {
                prefetch(t.result.wrapping_add(r * t.stride + line * LINE));
            }
        }
        for s in 0..t.count {
            let mut left = t.left.add(*t.segments.add(s));
            let mut steps = t.run;
            while is_unrolled && steps >= UNROLLED {
                if ADJACENT {
                    for line in 0..(UNROLLED * R).div_ceil(LINE) {
                        prefetch(left.wrapping_add(AHEAD * R + line * LINE));
                    }
                }
                for p in 0..UNROLLED {
                    step::<V, R, N, ADJACENT, PACKED>(&mut sums, left.add(p * dense_column), &offsets, right);
                    right = right.wrapping_add(apart);
                }
                left = left.wrapping_add(UNROLLED * dense_column);
                steps -= UNROLLED;
            }
            for _ in 0..steps {
                if ADJACENT {
                    prefetch(left.wrapping_add(AHEAD * t.column));
                }
                step::<V, R, N, ADJACENT, PACKED>(&mut sums, left, &offsets, right);
                right = right.wrapping_add(apart);
                left = left.wrapping_add(t.column);
            }
        }
        store(t, sums);
    }
}

/// Adds the terms of one step along the depth.
///
/// SAFETY: as `compute`, with pointers to one of its steps.
#[inline(always)]
unsafe fn step<V: Vector, const R: usize, const N: usize, const ADJACENT: bool, const PACKED: bool>(
    sums: &mut [[V; N]; R],
    left: *const f32,
    offsets: &[usize; R],
    right: *const f32,
) {
    // SAFETY: the caller's contract.
    unsafe {
        let b: [V; N] = std::array::from_fn(|v| V::load(right.add(v * V::LANES)));
        if PACKED {
            for line in 0..(N * V::LANES).div_ceil(LINE) {
                prefetch(right.wrapping_add(AHEAD * N * V::LANES + line * LINE));
            }
        }
        for r in 0..R {
            let a = V::splat(*left.add(if ADJACENT { r } else { offsets[r] }));
            for v in 0..N {
                sums[r][v] = a.multiply_add(b[v], sums[r][v]);
            }
        }
    }
}

/// Writes the sums of a tile. Each loop is without a branch, so that the sums stay in their registers.
///
/// SAFETY: as `compute`.
#[inline(always)]
#[allow(clippy::needless_range_loop, reason = "an iterator over the sums takes them to memory")]
unsafe fn store<V: Vector, const R: usize, const N: usize>(t: &Tile, mut sums: [[V; N]; R]) {
    let Tile { result, stride, base, base_stride, .. } = *t;
    let last = (N - 1) * V::LANES;
    let used = t.columns - last;
    // SAFETY: the caller's contract.
    unsafe {
        if used == V::LANES {
            if t.add {
                for r in 0..R {
                    for v in 0..N {
                        sums[r][v] = V::load(base.add(r * base_stride + v * V::LANES)).add(sums[r][v]);
                    }
                }
            }
            for r in 0..R {
                for v in 0..N {
                    sums[r][v].store(result.add(r * stride + v * V::LANES));
                }
            }
            return;
        }
        if t.add {
            for r in 0..R {
                for v in 0..N - 1 {
                    sums[r][v] = V::load(base.add(r * base_stride + v * V::LANES)).add(sums[r][v]);
                }
                sums[r][N - 1] = V::load_part(base.add(r * base_stride + last), used).add(sums[r][N - 1]);
            }
        }
        for r in 0..R {
            for v in 0..N - 1 {
                sums[r][v].store(result.add(r * stride + v * V::LANES));
            }
            sums[r][N - 1].store_part(result.add(r * stride + last), used);
        }
    }
}

macro_rules! kernel {
    ($(#[$attribute:meta])* $name:ident, $vector:ty, $largest:literal, [$($rows:literal)*], [$($registers:literal)*]) => {
        mod $name {
            use super::{Starts, Strip, Tile, Vector, compute};

            $(#[$attribute])*
            unsafe fn tile<const R: usize, const N: usize, const A: bool, const P: bool>(t: &Tile) {
                // SAFETY: the caller's contract.
                unsafe { compute::<$vector, R, N, A, P>(t) }
            }

            unsafe fn rows<const N: usize, const A: bool, const P: bool>(t: &Tile) {
                // SAFETY: the caller's contract.
                unsafe {
                    match t.rows {
                        $($rows => tile::<$rows, N, A, P>(t),)*
                        _ => tile::<$largest, N, A, P>(t),
                    }
                }
            }

            $(#[$attribute])*
            pub(super) unsafe fn strip(strip: &mut Strip<'_>) {
                match strip.registers {
                    // SAFETY: the caller's contract.
                    $($registers => unsafe { super::super::sparse::compute::<$vector, $registers>(strip) },)*
                    other => unreachable!("a strip of {other} registers"),
                }
            }

            pub(super) unsafe fn run(t: &Tile) {
                let is_adjacent = matches!(t.starts, Starts::Every(1));
                // SAFETY: the caller's contract.
                unsafe {
                    match (t.columns > <$vector as Vector>::LANES, t.apart, is_adjacent) {
                        (true, Some(_), _) => rows::<2, false, false>(t),
                        (true, None, true) => rows::<2, true, true>(t),
                        (true, None, false) => rows::<2, false, true>(t),
                        (false, Some(_), _) => rows::<1, false, false>(t),
                        (false, None, true) => rows::<1, true, true>(t),
                        (false, None, false) => rows::<1, false, true>(t),
                    }
                }
            }
        }
    };
}

kernel!(plain, super::Plain, 6, [1 2 3 4 5], [8 9 10 11 12]);
#[cfg(target_arch = "x86_64")]
kernel!(#[target_feature(enable = "avx2,fma")] avx2, std::arch::x86_64::__m256, 6, [1 2 3 4 5], [8 9 10 11 12]);
#[cfg(target_arch = "x86_64")]
kernel!(#[target_feature(enable = "avx512f")] avx512, std::arch::x86_64::__m512, 12, [1 2 3 4 5 6 7 8 9 10 11], [5 6 7 8]);
