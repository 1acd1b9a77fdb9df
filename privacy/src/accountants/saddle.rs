//! The saddle point of the privacy profile's integrand.
//!
//! The Laplace transform of `(1 − e^{ε−x})₊` is `1/(s(s+1))`, so `δ(ε) = 1/2πi ∫ exp(F(s) − sε) / (s(s+1))
//! ds` along any vertical line to the right of 0. Here F is the cumulant generating function of the privacy
//! loss. The integrand has a single minimum on the real axis. The contour accountant integrates through that
//! point, and the PLD accountant uses it as its tilt.

use crate::{
    moments::{Composition, Direction},
    numeric::search::bisect,
};

/// A point `s` on the real axis, and the ε whose integrand has its minimum there.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SaddlePoint {
    pub(crate) s: f64,
    pub(crate) epsilon: f64,
    /// The cumulant generating function `F(s)`.
    pub(crate) value: f64,
    /// `F''(s)`: the variance of the tilted loss.
    pub(crate) variance: f64,
}

impl SaddlePoint {
    fn at(composition: &Composition, direction: Direction, s: f64) -> Self {
        let [value, first, variance] = composition.derivatives(direction, s);
        Self { s, epsilon: first - 1.0 / s - 1.0 / (s + 1.0), value, variance }
    }

    /// Returns the second derivative of the logarithm of the integrand.
    pub(crate) fn curvature(&self) -> f64 {
        self.variance + self.s.powi(-2) + (self.s + 1.0).powi(-2)
    }

    /// Returns the saddle-point approximation of `ln δ(ε)`.
    fn ln_delta(&self) -> f64 {
        let peak = self.value - self.s * self.epsilon - self.s.ln() - self.s.ln_1p();
        peak - 0.5 * (std::f64::consts::TAU * self.curvature()).ln()
    }

    /// Returns whether a single moment proves `δ(epsilon) ≤ delta`, using `(1 − e^{ε−l})₊ ≤
    /// s^s/(s+1)^{s+1}·e^{s(l−ε)}` for every s.
    ///
    /// This cheap test can rule out one of the two directions. `guess` is the other direction's saddle point,
    /// which is nearly always good enough.
    pub(crate) fn rules_out(
        composition: &Composition,
        direction: Direction,
        epsilon: f64,
        delta: f64,
        guess: f64,
    ) -> bool {
        let small = |Self { s, value, .. }: Self| {
            value - s * epsilon + s * s.ln() - (s + 1.0) * s.ln_1p() <= delta.ln()
        };
        composition.range(direction).1 <= epsilon
            || small(Self::at(composition, direction, guess))
            || small(Self::for_epsilon(composition, direction, epsilon))
    }

    /// Finds the saddle point for the ε at which δ is about `delta`, or for ε = 0 if that ε would be
    /// negative.
    pub(crate) fn for_delta(composition: &Composition, direction: Direction, delta: f64) -> Self {
        let ln_delta = delta.ln();
        Self::search(composition, direction, |saddle| saddle.ln_delta() > ln_delta || saddle.epsilon < 0.0)
    }

    pub(crate) fn for_epsilon(composition: &Composition, direction: Direction, epsilon: f64) -> Self {
        Self::search(composition, direction, |saddle| saddle.epsilon < epsilon)
    }

    fn search(composition: &Composition, direction: Direction, below: impl Fn(&Self) -> bool) -> Self {
        let at = |ln_s: f64| Self::at(composition, direction, ln_s.exp());
        // Double s starting from 1, because a large exponent needs many quadrature points unless the losses
        // are small.
        let mut low = 0.0;
        let mut high = 0.0;
        if below(&at(0.0)) {
            let mut before = 0.0;
            let most = if composition.widest_loss_range() < 1e-3 { 26.0 } else { 12.0 };
            while high < most {
                (low, high) = (high, high + std::f64::consts::LN_2);
                let here = at(high);
                // Once all the tilted mass is at the largest loss, more tilt changes nothing.
                let spread = here.variance * here.s * here.s;
                if !below(&here) || (spread < 1e-2 && spread < before) {
                    break;
                }
                before = spread;
            }
        } else {
            while low > -12.0 {
                (low, high) = (low - std::f64::consts::LN_2, low);
                if below(&at(low)) {
                    break;
                }
            }
        }
        at(bisect(low, high, 9, |ln_s| below(&at(ln_s))).1)
    }
}
