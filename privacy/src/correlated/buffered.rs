//! Buffered linear Toeplitz (BLT) noise in fixed point (Dvijotham, McMahan, Pillutla, Steinke and Thakurta
//! 2024).
//!
//! The rounded recursion `X_i ← λ_i X_i + x_t` is applied to both the sums and the releases.

use std::num::NonZeroU64;

use crate::{
    QuantisationGrid,
    strategy::{NoiseStrategy, Participation, ToeplitzFactor},
};

const WEIGHT_BITS: u32 = 20;

#[derive(Debug, Clone)]
pub(super) struct BltBuffers {
    /// Weight and decay of each buffer, in units of 2^−20. Both are rounded down, so neither exceeds its
    /// nominal value.
    pairs: Vec<(i64, i64)>,
    /// Base-2 logarithm of the number of fixed-point units per grid quantum.
    fine: u32,
}

fn scaled(x: i64, factor: i64) -> i64 {
    let half = 1_i128 << (WEIGHT_BITS - 1);
    ((i128::from(x) * i128::from(factor) + half) >> WEIGHT_BITS) as i64
}

impl BltBuffers {
    /// Converts the parameters to fixed point. `base` is the standard deviation of uncorrelated noise, in
    /// quanta.
    pub(super) fn new(weights: &[f64], decays: &[f64], base: f64) -> Self {
        let unit = f64::from(1 << WEIGHT_BITS);
        let fixed = |x: &f64| (x * unit).floor() as i64;
        let pairs = weights.iter().map(fixed).zip(decays.iter().map(fixed)).collect();
        // Leave room for noise of up to twice `base`. The rounding correction below needs only a small part
        // of that.
        let fine = (super::DEVIATION_BITS - 1.0 - base.log2()).floor().clamp(0.0, 20.0) as u32;
        Self { pairs, fine }
    }

    /// Returns the sensitivity of `y` in fixed-point units: the strategy's sensitivity times the norm, plus
    /// twice the rounding error over all elements and rounds.
    pub(super) fn sensitivity(
        &self,
        grid: QuantisationGrid,
        participation: Participation,
        dimensions: NonZeroU64,
    ) -> f64 {
        let unit = f64::from(1 << WEIGHT_BITS);
        let (weights, decays): (Vec<f64>, Vec<f64>) =
            self.pairs.iter().map(|(w, d)| (*w as f64 / unit, *d as f64 / unit)).unzip();
        // Each buffer update has a rounding error of ½, which then decays. The weighted sum adds another ½
        // per buffer.
        let error: f64 = weights.iter().zip(&decays).map(|(w, d)| 0.5 * w / (1.0 - d) + 0.5).sum();
        let elements = (dimensions.get() as f64 * participation.rounds.get() as f64).sqrt();
        let factor = ToeplitzFactor::Buffered { weights, decays };
        let exact = NoiseStrategy::Toeplitz { factor, participation }.sensitivity();
        let norm = grid.sensitivity().get() as f64 * f64::from(1 << self.fine);
        norm * exact + 2.0 * error * elements
    }

    /// Returns the number of vectors in the state: the buffers of the sums, followed by those of the
    /// releases.
    pub(super) fn vectors(&self) -> usize {
        2 * self.pairs.len()
    }

    pub(super) fn start(&self, length: usize) -> Vec<Vec<i64>> {
        vec![vec![0; length]; self.vectors()]
    }

    pub(super) fn advance(&self, memory: &mut [Vec<i64>], noise: &[i64], sum: &mut [i64]) {
        let (sums, releases) = memory.split_at_mut(self.pairs.len());
        let half = (1_i64 << self.fine) >> 1;
        for (i, (sum, noise)) in sum.iter_mut().zip(noise).enumerate() {
            let weighted = |vectors: &[Vec<i64>]| {
                vectors.iter().zip(&self.pairs).map(|(x, (weight, _))| scaled(x[i], *weight)).sum::<i64>()
            };
            let y = (*sum << self.fine) + weighted(sums) + noise;
            let released = (y - weighted(releases) + half) >> self.fine;
            for (vectors, entered) in [(&mut *sums, *sum), (&mut *releases, released)] {
                for (x, (_, decay)) in vectors.iter_mut().zip(&self.pairs) {
                    x[i] = scaled(x[i], *decay) + (entered << self.fine);
                }
            }
            *sum = released;
        }
    }
}
