//! The contour accountant, which computes the privacy profile by integration in the complex plane. It is
//! exact up to a quadrature error, which is estimated and must be below 1e-7.
//!
//! Its cost does not depend on the number of rounds, and it does not discretise the privacy loss. It requires
//! the transform of the loss to decay along the contour. That fails for purely discrete losses, and for few
//! rounds with few participations. The accountant then returns an error early, and the PLD accountant takes
//! over.
//!
//! Of the two directions (adding and removing a unit), the weaker one is ruled out by a single moment bound
//! at the other's saddle point.

use super::{report::AccountingError, saddle::SaddlePoint};
use crate::{
    PrivacyLedger,
    moments::{Composition, Direction, VerticalMoments},
    numeric::complex::Complex,
};

/// Relative margin added to ε to cover the quadrature error.
const MARGIN: f64 = 1e-6;

/// Quadrature settings for one integration attempt.
#[derive(Debug, Clone, Copy)]
struct QuadratureSettings {
    /// Fraction of δ spent on truncated tails. With few rounds, truncation slows the decay along the contour.
    /// With many rounds and no truncation, an unlikely loss dominates the saddle point.
    lost: f64,
    /// Whether nodes use sinh spacing, which suits a slowly decaying integrand. Uniform spacing suits an
    /// integrand that oscillates before it decays. Its aliasing error is the tilted `δ` at multiples of
    /// `2π/step` from ε.
    spread: bool,
    /// Node spacing near the saddle point, in peak widths.
    step: f64,
}

const ATTEMPTS: [QuadratureSettings; 7] = [
    QuadratureSettings { lost: 1e-10, spread: true, step: 0.1 },
    QuadratureSettings { lost: 1e-10, spread: false, step: 0.2 },
    QuadratureSettings { lost: 1e-10, spread: false, step: 0.1 },
    QuadratureSettings { lost: 0.0, spread: true, step: 0.1 },
    QuadratureSettings { lost: 1e-22, spread: true, step: 0.05 },
    QuadratureSettings { lost: 0.0, spread: true, step: 0.05 },
    QuadratureSettings { lost: 0.0, spread: true, step: 0.025 },
];

/// Number of sine evaluations after which an attempt is abandoned.
const MOST_WORK: usize = 1_500_000;
/// Early exit test: a distance from the peak in peak widths, and the log of the relative height that the
/// integrand must be below at that distance. An integrand that fails decays only like `1/s²`, which is too
/// slow.
const EARLY: (f64, f64) = (40.0, -9.0);
/// Distance from the peak, in peak widths, at which an attempt is always abandoned.
const FARTHEST: f64 = 500.0;

/// Returns the smallest ε ≥ 0 with `δ(ε) ≤ delta`, for groups of `group` units.
///
/// # Errors
/// Fails if an event has no dominating pair, `delta` is 0, or the integral does not converge.
pub fn epsilon(ledger: &PrivacyLedger, delta: f64, group: u32) -> Result<f64, AccountingError> {
    if delta <= 0.0 {
        return Err(AccountingError::DeltaZero);
    }
    first_converging(|attempt| {
        let composition = composition(ledger, group, attempt.lost * delta)?;
        let rest = composition.remaining_delta(delta)?;
        let mut worst = 0.0_f64;
        let mut guess = 1.0;
        for direction in composition.directions() {
            if worst > 0.0 && SaddlePoint::rules_out(&composition, *direction, worst, rest, guess) {
                continue;
            }
            let saddle = SaddlePoint::for_delta(&composition, *direction, delta);
            guess = saddle.s;
            let line = ContourLine::through(&composition, *direction, saddle, attempt)?;
            worst = worst.max(line.epsilon(rest, saddle.epsilon)?);
        }
        Ok(worst * (1.0 + MARGIN))
    })
}

/// Returns `δ(ε)` for groups of `group` units.
///
/// # Errors
/// Fails in the same cases as [`epsilon`].
pub fn delta(ledger: &PrivacyLedger, epsilon: f64, group: u32) -> Result<f64, AccountingError> {
    let bound = super::rdp::delta(ledger, epsilon, group)?;
    first_converging(|attempt| {
        let composition = composition(ledger, group, 1e-6 * attempt.lost * bound)?;
        let mut worst = 0.0_f64;
        for direction in composition.directions() {
            let saddle = SaddlePoint::for_epsilon(&composition, *direction, epsilon);
            worst =
                worst.max(ContourLine::through(&composition, *direction, saddle, attempt)?.delta(epsilon)?.0);
        }
        Ok(worst * (1.0 + MARGIN) + composition.lost)
    })
}

/// Tries each quadrature setting in turn and returns the first result that converges.
fn first_converging(
    ask: impl Fn(QuadratureSettings) -> Result<f64, AccountingError>,
) -> Result<f64, AccountingError> {
    for attempt in ATTEMPTS {
        let answer = ask(attempt);
        if answer != Err(AccountingError::NotConverged) {
            return answer;
        }
    }
    Err(AccountingError::NotConverged)
}

fn composition(ledger: &PrivacyLedger, group: u32, lost: f64) -> Result<Composition, AccountingError> {
    let composition =
        Composition::from_ledger(ledger, group, lost).ok_or(AccountingError::NoDominatingPair)?;
    if composition.parts.iter().all(|(loss, _)| loss.has_atoms()) {
        return Err(AccountingError::DiscreteLoss);
    }
    Ok(composition)
}

/// Returns, for each privacy event, an evaluator of its moment-generating function on the line Re(s) = `t`,
/// accurate for |Im(s)| up to `oscillation`.
fn verticals(composition: &Composition, t: f64, oscillation: f64) -> Vec<VerticalMoments> {
    composition.points(t, oscillation).iter().map(|points| VerticalMoments::new(points, t)).collect()
}

/// Samples of the integrand along a vertical contour, without the factor `e^{-sε}`.
struct ContourLine {
    nodes: Vec<(Complex, Complex)>,
    weights: Vec<f64>,
}

impl ContourLine {
    /// Places nodes at `s = saddle + i·scale·y` until the integrand falls to e^-24 of its peak. Below that
    /// level, the truncated tails dominate.
    fn through(
        composition: &Composition,
        direction: Direction,
        saddle: SaddlePoint,
        QuadratureSettings { spread, step, .. }: QuadratureSettings,
    ) -> Result<Self, AccountingError> {
        let scale = saddle.curvature().powf(-0.5);
        let mut line = Self { nodes: Vec::new(), weights: Vec::new() };
        let mut resolved = 0.0;
        let mut points = Vec::new();
        let mut work = 0;
        let mut peak = f64::NEG_INFINITY;
        for index in 0.. {
            let u = f64::from(index) * step;
            let (y, stretch) = if spread { (u.sinh(), u.cosh()) } else { (u, 1.0) };
            if index == 0 || y > resolved {
                resolved = 2.0 * y.max(4.0);
                points = verticals(composition, direction.exponent(saddle.s), resolved * scale);
            }
            let s = Complex::new(saddle.s, y * scale);
            let im = if direction == Direction::Remove { s.im } else { -s.im };
            let mut value = Complex::ZERO - s.ln() - (s + Complex::real(1.0)).ln();
            // The magnitude of a non-decaying transform can dip and rise again, so use its bound on the real
            // axis.
            let mut size = value.re + stretch.ln();
            for (points, (loss, count)) in points.iter().zip(&composition.parts) {
                let part = points.ln_moment(im).scale(*count);
                size += if loss.has_atoms() { count * points.ln_moment(0.0).re } else { part.re };
                value = value + part;
                work += points.len();
            }
            line.nodes.push((s, value));
            line.weights
                .push(stretch * scale * step / std::f64::consts::PI * if index == 0 { 0.5 } else { 1.0 });
            peak = peak.max(size);
            if size < peak - 24.0 {
                let (value, error) = line.sum(saddle.epsilon);
                return if error <= 1e-7 * value { Ok(line) } else { Err(AccountingError::NotConverged) };
            }
            let slow = y > EARLY.0 && size > peak + EARLY.1;
            if slow || work > MOST_WORK || y > FARTHEST {
                break;
            }
        }
        Err(AccountingError::NotConverged)
    }

    /// Returns `δ(ε)` and an error estimate. The estimate is the difference from the sum over every second
    /// node, plus a rounding term, because large terms cancel away from the saddle point of ε.
    fn sum(&self, epsilon: f64) -> (f64, f64) {
        let mut all = 0.0;
        let mut even = 0.0;
        let mut size = 0.0;
        for (index, term) in self.terms(epsilon).enumerate() {
            all += term.re;
            size += term.re.abs();
            if index % 2 == 0 {
                even += 2.0 * term.re;
            }
        }
        (all, (all - even).abs() + 1e-14 * size)
    }

    fn terms(&self, epsilon: f64) -> impl Iterator<Item = Complex> {
        let weighted = self.nodes.iter().zip(&self.weights);
        weighted.map(move |((s, value), weight)| (*value - s.scale(epsilon)).exp().scale(*weight))
    }

    /// Returns `δ(ε)` and its derivative.
    fn delta(&self, epsilon: f64) -> Result<(f64, f64), AccountingError> {
        let value: f64 = self.terms(epsilon).map(|term| term.re).sum();
        let slope = self.terms(epsilon).zip(&self.nodes).map(|(term, (s, _))| -(term * *s).re).sum();
        if value > 0.0 { Ok((value, slope)) } else { Err(AccountingError::NotConverged) }
    }

    /// Solves `δ(ε) = delta` for ε ≥ 0 with Newton's method on ln δ, which is nearly linear.
    fn epsilon(&self, delta: f64, guess: f64) -> Result<f64, AccountingError> {
        let mut epsilon = guess.max(0.0);
        for _ in 0..60 {
            let (value, slope) = self.delta(epsilon)?;
            if epsilon == 0.0 && value <= delta {
                return Ok(0.0);
            }
            let step = (value / delta).ln() * value / slope;
            let next = (epsilon - step).max(0.0);
            if (next - epsilon).abs() <= 1e-12 * epsilon {
                let (value, error) = self.sum(next);
                return if error <= 1e-6 * value { Ok(next) } else { Err(AccountingError::NotConverged) };
            }
            epsilon = next;
        }
        Err(AccountingError::NotConverged)
    }
}
