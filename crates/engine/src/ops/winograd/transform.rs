//! The Winograd transforms of F(4×4, 3×3) and F(2×2, 5×5), which multiply a square tile by a small matrix on
//! both sides.
//!
//! The outputs and taps are the coefficients of two polynomials whose product has six coefficients. That
//! product is interpolated from its values at 0, ±√½, ±√2 and ∞. These points give a third of the maximum
//! error of the usual 0, ±1, ±2, ∞.
//!
//! Sixteen channels are transformed at a time. No multiply-add is fused, so results do not depend on the CPU.

use std::f32::consts::{FRAC_1_SQRT_2, SQRT_2};

/// Channels that are transformed at once.
pub(super) const LANES: usize = 16;
/// Side length of an input tile and of the grid of points. It equals outputs + taps − 1.
pub(super) const SIDE: usize = 6;
/// Number of transform points, which is the number of multiplications per tile.
pub(super) const POINTS: usize = SIDE * SIDE;

/// The values of `LANES` channels at one position.
pub(super) type Lanes = [f32; LANES];

/// The points a and b, with a² = ½ and b² = 2.
const A: f32 = FRAC_1_SQRT_2;
const B: f32 = SQRT_2;
/// Powers of a and of b, from 0 on.
const POWERS: [(f32, f32); SIDE - 1] = [(1.0, 1.0), (A, B), (0.5, 2.0), (0.5 * A, 2.0 * B), (0.25, 4.0)];
/// The interpolation factors 1 / (2a²(a² − b²)) and 1 / (2b²(b² − a²)), which are folded into the filter
/// transform.
const OF_A: f32 = -2.0 / 3.0;
const OF_B: f32 = 1.0 / 6.0;

/// Applies the input transform Bᵀ to a row of an image tile.
#[inline(always)]
pub(super) fn image([d0, d1, d2, d3, d4, d5]: [f32; SIDE]) -> [f32; SIDE] {
    let even_a = d4 - 2.0 * d2;
    let odd_a = A * (d3 - 2.0 * d1);
    let even_b = d4 - 0.5 * d2;
    let odd_b = B * (d3 - 0.5 * d1);
    let ends = [d0 + (d4 - 2.5 * d2), d1 + (d5 - 2.5 * d3)];
    [ends[0], even_a + odd_a, even_a - odd_a, even_b + odd_b, even_b - odd_b, ends[1]]
}

/// Applies A to a row of the output gradient, which evaluates it as a polynomial at the points.
#[inline(always)]
pub(super) fn slopes<const N: usize>(coefficients: [f32; N]) -> [f32; SIDE] {
    // Even and odd terms.
    let mut at_a = [coefficients[0], A * coefficients[1]];
    let mut at_b = [coefficients[0], B * coefficients[1]];
    for i in 2..N {
        at_a[i % 2] += POWERS[i].0 * coefficients[i];
        at_b[i % 2] += POWERS[i].1 * coefficients[i];
    }
    let [even_a, odd_a] = at_a;
    let [even_b, odd_b] = at_b;
    [coefficients[0], even_a + odd_a, even_a - odd_a, even_b + odd_b, even_b - odd_b, coefficients[N - 1]]
}

/// Applies the output transform Aᵀ to a row of products.
#[inline(always)]
pub(super) fn results<const N: usize>([m0, m1, m2, m3, m4, m5]: [f32; SIDE]) -> [f32; N] {
    let at_a = [m1 + m2, m1 - m2];
    let at_b = [m3 + m4, m3 - m4];
    let mut row = [0.0; N];
    for i in 0..N {
        row[i] = POWERS[i].0 * at_a[i % 2] + POWERS[i].1 * at_b[i % 2];
    }
    row[0] += m0;
    row[N - 1] += m5;
    row
}

/// Applies the filter transform G to a row of a filter.
#[inline(always)]
pub(super) fn filter<const N: usize>(taps: [f32; N]) -> [f32; SIDE] {
    divided(slopes(taps))
}

/// Applies Gᵀ to a row of products, giving a row of the filter gradient.
#[inline(always)]
pub(super) fn taps<const N: usize>(products: [f32; SIDE]) -> [f32; N] {
    results(divided(products))
}

#[inline(always)]
fn divided([v0, v1, v2, v3, v4, v5]: [f32; SIDE]) -> [f32; SIDE] {
    [v0, OF_A * v1, OF_A * v2, OF_B * v3, OF_B * v4, v5]
}

/// Loads the first `LANES` values of `from`.
#[inline(always)]
pub(super) fn lanes(from: &[f32]) -> Lanes {
    let mut lanes = [0.0; LANES];
    for (lane, from) in lanes.iter_mut().zip(&from[..LANES]) {
        *lane = *from;
    }
    lanes
}

/// Applies the one-dimensional transform `f` to each channel separately.
#[inline(always)]
fn each<const N: usize, const M: usize>(x: &[Lanes; N], f: impl Fn([f32; N]) -> [f32; M]) -> [Lanes; M] {
    let mut y = [[0.0; LANES]; M];
    for l in 0..LANES {
        let mut line = [0.0; N];
        for i in 0..N {
            line[i] = x[i][l];
        }
        let line = f(line);
        for i in 0..M {
            y[i][l] = line[i];
        }
    }
    y
}

/// Applies `f` to the columns and then the rows of a square tile. `load` and `store` access the tile by row
/// and column.
// Use plain loops, because the closure of `std::array::from_fn` is not always inlined and would then lose
// wide SIMD.
#[inline(always)]
pub(super) fn transform_2d<const N: usize, const M: usize>(
    load: impl Fn(usize, usize) -> Lanes,
    f: impl Fn([f32; N]) -> [f32; M],
    mut store: impl FnMut(usize, usize, Lanes),
) {
    let mut half = [[[0.0; LANES]; N]; M];
    for j in 0..N {
        let mut column = [[0.0; LANES]; N];
        for (i, place) in column.iter_mut().enumerate() {
            *place = load(i, j);
        }
        for (half, y) in half.iter_mut().zip(each(&column, &f)) {
            half[j] = y;
        }
    }
    for (i, half) in half.iter().enumerate() {
        for (j, y) in each(half, &f).into_iter().enumerate() {
            store(i, j, y);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::numbers;

    fn row<const N: usize>(seed: u64) -> [f32; N] {
        numbers(N, seed).try_into().expect("as many as were asked for")
    }

    fn dot<const N: usize>(a: [f32; N], b: [f32; N]) -> f32 {
        a.into_iter().zip(b).map(|(a, b)| a * b).sum()
    }

    fn close(got: f32, want: f32) {
        assert!((got - want).abs() < 2e-6, "got {got}, expected {want}");
    }

    fn convolve_rows<const TAPS: usize, const RESULTS: usize>() {
        for seed in 0..20 {
            let (d, g) = (row(seed), row::<TAPS>(seed + 100));
            let (image, filter) = (image(d), filter(g));
            let y: [f32; RESULTS] = results(std::array::from_fn(|i| image[i] * filter[i]));
            for (i, y) in y.into_iter().enumerate() {
                close(y, dot(std::array::from_fn(|tap| d[i + tap]), g));
            }
        }
    }

    #[test]
    fn a_row_is_convolved() {
        convolve_rows::<3, 4>();
        convolve_rows::<5, 2>();
    }

    /// ⟨Aᵀm, y⟩ = ⟨m, Ay⟩ and ⟨Gg, d⟩ = ⟨g, Gᵀd⟩.
    #[test]
    fn the_backward_transform_is_the_transpose() {
        for seed in 0..20 {
            let (m, y, g) = (row(seed), row::<4>(seed + 100), row::<5>(seed + 200));
            close(dot(results(m), y), dot(m, slopes(y)));
            close(dot(filter(g), m), dot(g, taps(m)));
        }
    }
}
