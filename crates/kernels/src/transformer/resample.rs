//! Resizes a grid of position embeddings, like PyTorch's bicubic `interpolate` without aligned corners.

use crate::transformer::Matrix;

/// The free parameter of the cubic convolution kernel (Keys 1981).
const A: f32 = -0.75;

/// Returns the four source indices and weights for `index`, when `from` points are resized to `to`.
fn taps(index: usize, from: usize, to: usize) -> [(usize, f32); 4] {
    let centre = from as f32 / to as f32 * (index as f32 + 0.5) - 0.5;
    [-1.0, 0.0, 1.0, 2.0].map(|offset| {
        let source = centre.floor() + offset;
        let x = (source - centre).abs();
        let weight = if x <= 1.0 {
            ((A + 2.0) * x - (A + 3.0)) * x * x + 1.0
        } else {
            A * (x - 1.0) * (x - 2.0) * (x - 2.0)
        };
        ((source.max(0.0) as usize).min(from - 1), weight)
    })
}

/// Resizes a `grid` with one row per point. `from` and `to` are its height and width before and after.
pub fn bicubic(grid: Matrix<'_>, from: [usize; 2], to: [usize; 2]) -> Vec<f32> {
    let mut resized = vec![0.0; to[0] * to[1] * grid.columns];
    for (point, sum) in resized.chunks_exact_mut(grid.columns).enumerate() {
        for (y, vertical) in taps(point / to[1], from[0], to[0]) {
            for (x, horizontal) in taps(point % to[1], from[1], to[1]) {
                crate::vector::axpy(sum, vertical * horizontal, grid.row(y * from[1] + x));
            }
        }
    }
    resized
}
