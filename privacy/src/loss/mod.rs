//! The privacy loss of one event, represented by weighted quadrature points. All accountants except the
//! closed forms use it.
//!
//! An event is dominated by a pair of distributions `(P, Q)`, each a mixture of shifted copies of one noise
//! distribution. The privacy loss is `L = ln dP/dQ`.
//!
//! There are two kinds of point set. Smooth point sets integrate `E_Q[e^{tL}]` to full precision. Cell point
//! sets are split wherever the loss crosses a multiple of a grid spacing, so that each cell's mass can be
//! moved to its two ends.

mod lattice;
mod quadrature;
#[cfg(test)]
mod tests;

use crate::{
    Adjacency, Mechanism, PrivacyEvent, Sampling,
    numeric::{
        search::bisect,
        special::{LN_SQRT_TAU, binomial_tail, ln_binomial, ln_sum_exp, normal_cdf},
    },
};

/// Number of standard deviations at which sums are truncated. The omitted mass is below 1e-43.
const REACH: f64 = 14.0;

/// The privacy loss distribution of one event.
#[derive(Debug, Clone)]
pub(crate) struct PrivacyLoss {
    parts: Vec<WeightedPair>,
}

/// A pair of distributions and its weight in the event's mixture.
#[derive(Debug, Clone)]
struct WeightedPair {
    share: f64,
    noise: NoiseDistribution,
    upper: Mixture,
    lower: Mixture,
}

#[derive(Debug, Clone, Copy)]
enum NoiseDistribution {
    /// Gaussian noise with this standard deviation.
    Gaussian(f64),
    /// Discrete Gaussian noise with this standard deviation.
    DiscreteGaussian(f64),
    /// Laplace noise with this scale.
    Laplace(f64),
    /// Discrete Laplace noise with this scale.
    DiscreteLaplace(f64),
    /// Randomised response: the log-odds of the true answer against one false answer, and the probability of
    /// that false answer.
    Response { ln_odds: f64, other: f64, rest: f64 },
}

/// The (weight, shift) of each component of a mixture.
type Mixture = Vec<(f64, f64)>;

/// Quadrature points. Each point `x` has a log-weight `ln(q(x)·dx)` and a privacy loss.
#[derive(Debug, Clone, Default)]
pub(crate) struct QuadraturePoints {
    pub(crate) ln_q: Vec<f64>,
    pub(crate) loss: Vec<f64>,
}

impl QuadraturePoints {
    fn push(&mut self, ln_q: f64, loss: f64) {
        self.ln_q.push(ln_q);
        self.loss.push(loss);
    }

    /// Returns the smallest and largest loss.
    pub(crate) fn range(&self) -> (f64, f64) {
        let least = self.loss.iter().copied().fold(f64::INFINITY, f64::min);
        (least, self.loss.iter().copied().fold(f64::NEG_INFINITY, f64::max))
    }
}

impl PrivacyLoss {
    /// Returns the dominating pair of an event for a group of `group` units, or `None` if only moment bounds
    /// are known.
    pub(crate) fn from_event(event: &PrivacyEvent, adjacency: Adjacency, group: u32) -> Option<Self> {
        let (noise, unit) = match event.mechanism {
            Mechanism::Gaussian { noise_multiplier }
            | Mechanism::GaussianThreshold { noise_multiplier, .. } => {
                (NoiseDistribution::Gaussian(noise_multiplier.get()), 1.0)
            }
            Mechanism::Laplace { noise_multiplier } => {
                (NoiseDistribution::Laplace(noise_multiplier.get()), 1.0)
            }
            Mechanism::DiscreteGaussian { deviation, sensitivity, dimensions } if dimensions.get() == 1 => {
                (NoiseDistribution::DiscreteGaussian(deviation.get()), sensitivity.get() as f64)
            }
            Mechanism::DiscreteLaplace { rate, sensitivity } => {
                (NoiseDistribution::DiscreteLaplace(1.0 / rate.get()), sensitivity.get() as f64)
            }
            Mechanism::RandomizedResponse { noise, categories } if group == 1 => {
                let k = f64::from(u32::from(categories));
                let other = noise.get() / k;
                let ln_odds = (k * (1.0 - noise.get()) / noise.get()).ln_1p();
                let noise = NoiseDistribution::Response { ln_odds, other, rest: noise.get() * (k - 2.0) / k };
                return Some(Self { parts: vec![WeightedPair::certain(noise, 1.0, 0.0)] });
            }
            _ => return None,
        };
        let replace = adjacency == Adjacency::ReplaceOne;
        let far = unit * f64::from(group);
        match event.sampling {
            Sampling::Everyone => {
                let low = if replace { -far } else { 0.0 };
                Some(Self { parts: vec![WeightedPair::certain(noise, far, low)] })
            }
            Sampling::Poisson { rate } => {
                let upper = binomial_mixture(group, rate.get(), unit);
                let lower =
                    if replace { binomial_mixture(group, rate.get(), -unit) } else { vec![(1.0, 0.0)] };
                // No dominating pair is known for several replaced units.
                (group == 1 || !replace)
                    .then(|| Self { parts: vec![WeightedPair { share: 1.0, noise, upper, lower }] })
            }
            Sampling::TruncatedPoisson { rate, population, most } if group == 1 => {
                Some(Self { parts: truncated(noise, rate.get(), population.get(), most.get()) })
            }
            _ => None,
        }
    }

    /// Returns points for integrating `E_Q[e^{tL}]` at a real `t`, including the tails.
    pub(crate) fn points(&self, t: f64) -> QuadraturePoints {
        let mut points = QuadraturePoints::default();
        for part in &self.parts {
            part.whole(t, &mut points);
        }
        points
    }

    /// Returns points for integrating `E_Q[e^{tL}]` without the tails. The upper tail of `P` and the lower
    /// tail of `Q` each have mass at most `tail`.
    ///
    /// `t` and `oscillation` bound the magnitudes of the exponent's real and imaginary parts.
    pub(crate) fn without_tails(&self, tail: f64, t: f64, oscillation: f64) -> QuadraturePoints {
        let mut points = QuadraturePoints::default();
        for part in &self.parts {
            part.bounded(tail, t, oscillation, &mut points);
        }
        points
    }

    /// Returns points in cells whose loss does not cross a multiple of `spacing`, with tails of mass `tail`
    /// removed.
    pub(crate) fn cells(&self, tail: f64, spacing: f64) -> QuadraturePoints {
        let mut points = QuadraturePoints::default();
        for part in &self.parts {
            part.cells(tail, spacing, &mut points);
        }
        points
    }

    /// Returns whether `(Q, P)` has the same loss distribution as `(P, Q)`.
    pub(crate) fn is_symmetric(&self) -> bool {
        self.parts.iter().all(|part| {
            let mirrored = |a: &Mixture, b: &Mixture| a.iter().zip(b).all(|(a, b)| a.0 == b.0 && a.1 == -b.1);
            let single = part.upper.len() == 1 && part.lower.len() == 1;
            single || (part.upper.len() == part.lower.len() && mirrored(&part.upper, &part.lower))
        })
    }

    /// Returns whether the loss has point masses, in which case its Fourier transform does not decay.
    pub(crate) fn has_atoms(&self) -> bool {
        self.parts.iter().any(|part| !matches!(part.noise, NoiseDistribution::Gaussian(_)))
    }
}

/// Returns the mixture whose shift is `unit` times a `Binomial(group, rate)` count. If `rate` is 1,
/// components with zero weight are omitted.
fn binomial_mixture(group: u32, rate: f64, unit: f64) -> Mixture {
    if rate >= 1.0 {
        return vec![(1.0, f64::from(group) * unit)];
    }
    let n = f64::from(group);
    let weight = |k: f64| (ln_binomial(n, k) + k * rate.ln() + (n - k) * (-rate).ln_1p()).exp();
    (0..=group).map(|k| (weight(f64::from(k)), f64::from(k) * unit)).collect()
}

/// Returns the pairs for truncated Poisson sampling (Ganesh 2025, as in dp-accounting 0.6). When the sample
/// is truncated, one unit's presence displaces another, which is a replacement with sensitivity 2.
fn truncated(noise: NoiseDistribution, rate: f64, population: u64, most: u64) -> Vec<WeightedPair> {
    let cut = binomial_tail(population - 1, rate, most - 1);
    let poisson = WeightedPair {
        share: 1.0 - cut,
        noise,
        upper: binomial_mixture(1, rate, 1.0),
        lower: vec![(1.0, 0.0)],
    };
    if cut == 0.0 {
        return vec![poisson];
    }
    let kept = binomial_tail(population, rate, most) * most as f64 / (cut * population as f64);
    let kept = kept.min(1.0);
    let side = |unit| binomial_mixture(1, kept, unit);
    vec![poisson, WeightedPair { share: cut, noise, upper: side(2.0), lower: side(-2.0) }]
}

impl WeightedPair {
    fn certain(noise: NoiseDistribution, upper: f64, lower: f64) -> Self {
        Self { share: 1.0, noise, upper: vec![(1.0, upper)], lower: vec![(1.0, lower)] }
    }

    /// Returns `ln q(x)` and the loss at `x`.
    fn at(&self, x: f64) -> (f64, f64) {
        let upper = self.ln_mixture(&self.upper, x);
        let lower = self.ln_mixture(&self.lower, x);
        (self.ln_density(x) + lower, upper - lower)
    }

    fn ln_density(&self, x: f64) -> f64 {
        match self.noise {
            NoiseDistribution::Gaussian(sd) => -0.5 * (x / sd).powi(2) - sd.ln() - LN_SQRT_TAU,
            NoiseDistribution::Laplace(scale) => -x.abs() / scale - (2.0 * scale).ln(),
            NoiseDistribution::DiscreteGaussian(sd) => -0.5 * (x / sd).powi(2),
            NoiseDistribution::DiscreteLaplace(scale) => (0.5 / scale).tanh().ln() - x.abs() / scale,
            NoiseDistribution::Response { .. } => 0.0,
        }
    }

    /// Returns the log of the ratio between the mixture's density and that of the unshifted noise.
    fn ln_mixture(&self, mixture: &Mixture, x: f64) -> f64 {
        let ratio = |shift: f64| match self.noise {
            NoiseDistribution::Gaussian(sd) | NoiseDistribution::DiscreteGaussian(sd) => {
                shift * (2.0 * x - shift) / (2.0 * sd * sd)
            }
            NoiseDistribution::Laplace(scale) | NoiseDistribution::DiscreteLaplace(scale) => {
                (x.abs() - (x - shift).abs()) / scale
            }
            NoiseDistribution::Response { .. } => 0.0,
        };
        if let [(_, shift)] = mixture[..] {
            return ratio(shift);
        }
        let largest = mixture.iter().map(|(_, shift)| ratio(*shift)).fold(f64::NEG_INFINITY, f64::max);
        if largest < 30.0 {
            return mixture
                .iter()
                .map(|(weight, shift)| weight * ratio(*shift).exp_m1())
                .sum::<f64>()
                .ln_1p();
        }
        ln_sum_exp(&mixture.iter().map(|(weight, shift)| weight.ln() + ratio(*shift)).collect::<Vec<_>>())
    }

    fn shifts(&self) -> impl Iterator<Item = f64> {
        self.upper.iter().chain(&self.lower).map(|(_, shift)| *shift)
    }

    /// Returns the distance between the smallest and largest shift.
    fn spread(&self) -> f64 {
        let low = self.shifts().fold(f64::INFINITY, f64::min);
        self.shifts().fold(f64::NEG_INFINITY, f64::max) - low
    }

    /// Returns the range of `x` outside which `q·e^{tL}` is negligible, for Gaussian noise.
    fn gaussian_range(&self, sd: f64, t: f64) -> (f64, f64) {
        let least = |mixture: &Mixture| mixture.iter().map(|(_, shift)| *shift).fold(f64::INFINITY, f64::min);
        let most =
            |mixture: &Mixture| mixture.iter().map(|(_, shift)| *shift).fold(f64::NEG_INFINITY, f64::max);
        let left = least(&self.lower) + (least(&self.upper) - least(&self.lower)) * t.min(0.0);
        let right = most(&self.lower) + (most(&self.upper) - most(&self.lower)) * t.max(1.0);
        (left.min(least(&self.upper)) - REACH * sd, right - -REACH * sd)
    }

    /// Returns the range such that `P` has mass at most `tail` above it and `Q` at most `tail` below it, for
    /// Gaussian noise.
    fn bounds(&self, sd: f64, tail: f64) -> (f64, f64) {
        let beyond = |mixture: &Mixture, x: f64, sign: f64| -> f64 {
            mixture.iter().map(|(weight, shift)| weight * normal_cdf(sign * (shift - x) / sd)).sum()
        };
        let reach = 40.0 * sd + self.spread();
        let (_, high) = bisect(-reach, reach, 60, |x| beyond(&self.upper, x, 1.0) > tail);
        let (low, _) = bisect(-reach, reach, 60, |x| beyond(&self.lower, x, -1.0) <= tail);
        (low, high)
    }
}
