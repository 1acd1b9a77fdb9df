//! The transforms of F(4×4, 3×3) and F(2×2, 5×5): small matrices applied to both sides of a square.
//!
//! Results and taps are the coefficients of two polynomials whose product has six, found from its values at
//! 0, ±√½, ±√2 and ∞. With these points the largest error is a third of that of the usual 0, ±1, ±2, ∞.
//! Sixteen channels are transformed at a time; nothing is fused, so that bytes do not depend on the
//! processor.

use std::f32::consts::{FRAC_1_SQRT_2, SQRT_2};

/// Channels that are transformed at once.
pub(super) const LANES: usize = 16;
/// Side of a tile of the image, and of the square of points: results and taps together, less one.
pub(super) const SIDE: usize = 6;
/// Products that take the place of those of all results with all taps.
pub(super) const POINTS: usize = SIDE * SIDE;

/// The values of some channels at one place.
pub(super) type Lanes = [f32; LANES];

/// The points a and b, with a² = ½ and b² = 2.
const A: f32 = FRAC_1_SQRT_2;
const B: f32 = SQRT_2;
/// Powers of a and of b, from 0 on.
const POWERS: [(f32, f32); SIDE - 1] = [(1.0, 1.0), (A, B), (0.5, 2.0), (0.5 * A, 2.0 * B), (0.25, 4.0)];
/// 1 / (2a²(a² − b²)) and 1 / (2b²(b² − a²)): interpolation divides by them, and the filters take that on.
const OF_A: f32 = -2.0 / 3.0;
const OF_B: f32 = 1.0 / 6.0;

/// Bᵀ, for a row of the image.
#[inline(always)]
pub(super) fn image([d0, d1, d2, d3, d4, d5]: [f32; SIDE]) -> [f32; SIDE] {
    let even_a = d4 - 2.0 * d2;
    let odd_a = A * (d3 - 2.0 * d1);
    let even_b = d4 - 0.5 * d2;
    let odd_b = B * (d3 - 0.5 * d1);
    let ends = [d0 + (d4 - 2.5 * d2), d1 + (d5 - 2.5 * d3)];
    [ends[0], even_a + odd_a, even_a - odd_a, even_b + odd_b, even_b - odd_b, ends[1]]
}

/// A, for a row of the gradient of the results: the values of a polynomial at the points.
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

/// Aᵀ, from products to a row of results.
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

/// G, for a row of a filter.
#[inline(always)]
pub(super) fn filter<const N: usize>(taps: [f32; N]) -> [f32; SIDE] {
    divided(slopes(taps))
}

/// Gᵀ, from products to a row of the gradient of a filter.
#[inline(always)]
pub(super) fn taps<const N: usize>(products: [f32; SIDE]) -> [f32; N] {
    results(divided(products))
}

#[inline(always)]
fn divided([v0, v1, v2, v3, v4, v5]: [f32; SIDE]) -> [f32; SIDE] {
    [v0, OF_A * v1, OF_A * v2, OF_B * v3, OF_B * v4, v5]
}

/// The channels that come first in `from`.
#[inline(always)]
pub(super) fn lanes(from: &[f32]) -> Lanes {
    let mut lanes = [0.0; LANES];
    for (lane, from) in lanes.iter_mut().zip(&from[..LANES]) {
        *lane = *from;
    }
    lanes
}

/// `f` of as many numbers as there are places, for each channel.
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

/// Applies `f` to the columns of a square, then to the rows of what comes out: from what `load` gives for
/// row and column to `store`.
// Plain loops: what `std::array::from_fn` calls is not always inlined, and then has no wide vectors.
#[inline(always)]
pub(super) fn both<const N: usize, const M: usize>(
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
    fn the_way_back_is_the_transpose() {
        for seed in 0..20 {
            let (m, y, g) = (row(seed), row::<4>(seed + 100), row::<5>(seed + 200));
            close(dot(results(m), y), dot(m, slopes(y)));
            close(dot(filter(g), m), dot(g, taps(m)));
        }
    }
}
