//! The privacy loss distribution (PLD) accountant. Its discretisation gives an upper bound by construction.
//!
//! Each cell's mass is split between the two adjacent grid points so that its mass under both distributions
//! is preserved ("connect the dots", Doroshenko, Ghazi, Kamath, Kumar and Manurangsi 2022). The computation
//! sums only positive terms.
//!
//! Before the Fourier transform, the masses are exponentially tilted by `e^{θl}`, with θ at the saddle point.
//! This keeps the transform's rounding error small relative to δ, however small δ is. Without the tilt, the
//! computed δ can be too low or even negative.

use super::{report::AccountingError, saddle::SaddlePoint};
use crate::{
    PrivacyLedger,
    loss::QuadraturePoints,
    moments::{Composition, Direction},
    numeric::{complex::Complex, fft::Fft},
};
use std::ops::Range;

/// Margin for all rounding and truncation errors, relative to δ.
const MARGIN: f64 = 1e-8;
/// Negative logarithm of the tilted mass that may lie outside the window.
const OUTSIDE: f64 = 34.0;
/// Maximum amount by which discretisation may raise `ln δ`. It raises the mass outside the window similarly,
/// and that mass wraps around in the FFT and is undercounted.
const MOST_RAISED: f64 = 8.0;
/// Maximum deviation of the total tilted mass from 1 that FFT rounding may cause.
const DRIFT: f64 = 1e-6;
/// Fraction of the tilted mass that FFT rounding may lose per event.
const ROUNDING: f64 = 1e-15;
/// Fraction of δ spent on truncated tails. Dropping very large, very unlikely losses allows a finer grid, and
/// raises ε by about one part in a million.
const TAILS: f64 = 1e-6;
/// Target for the relative error in ε caused by discretisation.
const FINE: f64 = 3e-4;
const FEWEST_BITS: u32 = 14;
const MOST_BITS: u32 = 21;

/// Returns the smallest ε ≥ 0 with `δ(ε) ≤ delta`, for groups of `group` units.
///
/// # Errors
/// Fails if an event has no dominating pair, or `delta` is 0.
pub fn epsilon(ledger: &PrivacyLedger, delta: f64, group: u32) -> Result<f64, AccountingError> {
    if delta <= 0.0 {
        return Err(AccountingError::DeltaZero);
    }
    if ledger.events().is_empty() {
        return Ok(0.0);
    }
    let composition =
        Composition::from_ledger(ledger, group, TAILS * delta).ok_or(AccountingError::NoDominatingPair)?;
    let rest = composition.remaining_delta(delta)?;
    let mut worst = 0.0_f64;
    let mut guess = 1.0;
    for direction in composition.directions() {
        if worst > 0.0 && SaddlePoint::rules_out(&composition, *direction, worst, rest, guess) {
            continue;
        }
        let saddle = SaddlePoint::for_delta(&composition, *direction, delta);
        guess = saddle.s;
        worst = worst.max({
            let allowed = FINE * saddle.s * saddle.epsilon.max(1e-3);
            LossGrid::new(&composition, *direction, saddle, allowed)?.epsilon(rest)?
        });
    }
    Ok(worst)
}

/// Returns `δ(ε)` for groups of `group` units.
///
/// # Errors
/// Fails if an event has no dominating pair.
pub fn delta(ledger: &PrivacyLedger, epsilon: f64, group: u32) -> Result<f64, AccountingError> {
    if ledger.events().is_empty() {
        return Ok(0.0);
    }
    let bound = super::rdp::delta(ledger, epsilon, group)?;
    let composition = Composition::from_ledger(ledger, group, 1e-6 * TAILS * bound)
        .ok_or(AccountingError::NoDominatingPair)?;
    composition.directions().iter().try_fold(0.0, |worst: f64, direction| {
        let saddle = SaddlePoint::for_epsilon(&composition, *direction, epsilon);
        let grid = LossGrid::new(&composition, *direction, saddle, 10.0 * FINE)?;
        Ok(worst.max(grid.deltas(&[epsilon])[0] + composition.lost))
    })
}

/// Returns an upper bound on `δ(ε)` at each of the ascending `epsilons`. Tails of mass `lost` are truncated and added to δ.
pub(crate) fn profile(
    ledger: &PrivacyLedger,
    epsilons: &[f64],
    lost: f64,
) -> Result<Vec<f64>, AccountingError> {
    let composition = Composition::from_ledger(ledger, 1, lost).ok_or(AccountingError::NoDominatingPair)?;
    let mut worst = vec![0.0_f64; epsilons.len()];
    for direction in composition.directions() {
        // With the tilt for ε = 0, the rounding error only shrinks as ε grows.
        let saddle = SaddlePoint::for_epsilon(&composition, *direction, 0.0);
        let grid = LossGrid::new(&composition, *direction, saddle, 10.0 * FINE)?;
        for (worst, delta) in worst.iter_mut().zip(grid.deltas(epsilons)) {
            *worst = worst.max(delta + composition.lost);
        }
    }
    Ok(worst)
}

/// The tilted, discretised privacy loss distribution of the whole ledger.
struct LossGrid {
    /// Loss at the first element of `masses`, as a multiple of `spacing`.
    start: i64,
    spacing: f64,
    /// Tilted masses. The true mass at loss `l` is the element times `exp(scale − tilt·l)`.
    masses: Vec<f64>,
    tilt: f64,
    scale: f64,
    /// Bound on the tilted mass lost outside the window or to FFT rounding.
    missing: f64,
}

impl LossGrid {
    /// Builds a grid fine enough to raise `ln δ` by at most `allowed`, or else the finest permitted grid.
    ///
    /// # Errors
    /// Fails if even the finest grid is so coarse that the losses may leave its window.
    fn new(
        composition: &Composition,
        direction: Direction,
        saddle: SaddlePoint,
        allowed: f64,
    ) -> Result<Self, AccountingError> {
        let window = window(composition, direction, &saddle);
        let mut bits = FEWEST_BITS;
        loop {
            let cells = DiscretisedEvents::new(composition, direction, saddle, &window, 1 << bits);
            if cells.raised <= allowed || bits >= MOST_BITS {
                return cells.compose(composition, saddle.s);
            }
            // The error falls with the spacing or with its square.
            bits = if cells.raised <= 3.0 * allowed { bits + 1 } else { bits + 2 }.min(MOST_BITS);
        }
    }

    fn loss(&self, index: usize) -> f64 {
        (self.start + index as i64) as f64 * self.spacing
    }

    fn mass(&self, index: usize) -> f64 {
        self.masses[index] * (self.scale - self.tilt * self.loss(index)).exp() * (1.0 + MARGIN)
    }

    /// Scans from the largest loss downwards until `visit` returns a value. `visit` receives an index, the
    /// mass above that index, and `Σ p e^{l_{index+1} − l}` over that mass.
    fn scan<T>(&self, mut visit: impl FnMut(usize, f64, f64) -> Option<T>) -> Option<T> {
        let decay = (-self.spacing).exp();
        let mut mass = 0.0;
        let mut weighted = 0.0;
        for index in (0..self.masses.len()).rev() {
            if let Some(found) = visit(index, mass, weighted) {
                return Some(found);
            }
            let here = self.mass(index);
            mass += here;
            weighted = weighted * decay + here;
        }
        None
    }

    /// Returns the most that the missing mass can add to `δ(ε)`. This is small if the tilt matches the saddle
    /// point of ε.
    fn missing_mass_bound(&self, epsilon: f64) -> f64 {
        self.missing * (self.scale - self.tilt * epsilon).exp()
    }

    fn epsilon(&self, delta: f64) -> Result<f64, AccountingError> {
        if self.missing_mass_bound(self.loss(self.masses.len())) > delta {
            return Err(AccountingError::TooCoarse);
        }
        let found = self.scan(|index, mass, weighted| {
            let loss = self.loss(index);
            let at_zero = loss <= 0.0;
            let next = loss + self.spacing;
            let rest = delta - self.missing_mass_bound(loss.max(0.0));
            // δ(ε) = mass − e^{ε − next}·weighted for ε from `loss` to `next`.
            let here = mass - (loss.max(0.0) - next).exp() * weighted;
            if here > rest {
                let epsilon = next + ((mass - rest) / weighted).ln();
                // With no mass above this point, only the missing mass matters, and the bound still held at
                // `next`.
                return Some(if epsilon.is_finite() { epsilon.clamp(loss.max(0.0), next) } else { next });
            }
            at_zero.then_some(0.0)
        });
        Ok(found.unwrap_or(0.0))
    }

    /// Returns `δ(ε)` at each of the ascending `epsilons`.
    fn deltas(&self, epsilons: &[f64]) -> Vec<f64> {
        let mut deltas = vec![1.0; epsilons.len()];
        let mut pending = epsilons.iter().zip(&mut deltas).rev().peekable();
        self.scan(|index, mass, weighted| {
            let loss = self.loss(index);
            while let Some((epsilon, delta)) = pending.next_if(|(epsilon, _)| loss <= **epsilon) {
                // The exponent is positive only above the grid, where it could overflow and `weighted` is 0.
                let found = mass - (epsilon - loss - self.spacing).min(0.0).exp() * weighted;
                let bound = found + self.missing_mass_bound(*epsilon);
                *delta = if bound.is_nan() { 1.0 } else { bound.clamp(0.0, 1.0) };
            }
            pending.peek().is_none().then_some(())
        });
        deltas
    }
}

/// The tilted, discretised loss distribution of each distinct event, before composition.
struct DiscretisedEvents {
    spacing: f64,
    /// Loss at the first grid point, as a multiple of `spacing`.
    start: i64,
    parts: Vec<Vec<Complex>>,
    /// Logarithm of the whole ledger's moment at the tilt.
    scale: f64,
    /// Amount by which discretisation raised `scale`.
    raised: f64,
}

impl DiscretisedEvents {
    fn new(
        composition: &Composition,
        direction: Direction,
        saddle: SaddlePoint,
        window: &Range<f64>,
        length: usize,
    ) -> Self {
        let t = direction.exponent(saddle.s);
        let one = |points: &QuadraturePoints| points.range().1 - points.range().0;
        let widest = composition.points(t, 0.0).iter().map(one).fold(0.0, f64::max);
        // Leave padding at both ends, because each event can move the extreme losses outwards by one cell.
        // With many events, the window does not reach the extremes.
        let events: f64 = composition.parts.iter().map(|(_, count)| count + 1.0).sum();
        let room = if events < length as f64 / 8.0 { events } else { 2.0 };
        let spacing = (window.end - window.start).max(widest) / (length as f64 - 2.0 * room - 1.0);
        let start = (window.start / spacing - room).floor() as i64;
        let mut cells = Self { spacing, start, parts: Vec::new(), scale: 0.0, raised: 0.0 };
        for (loss, count) in &composition.parts {
            let points = loss.cells(composition.tail, spacing);
            let value = points.ln_moment(t);
            let mut masses = vec![Complex::ZERO; length];
            let shape = MassSplitter { spacing, tilt: saddle.s, value, direction };
            points.ln_q.iter().zip(&points.loss).for_each(|(q, loss)| shape.split(*q, *loss, &mut masses));
            let total: f64 = masses.iter().map(|mass| mass.re).sum();
            for mass in &mut masses {
                *mass = mass.scale(1.0 / total);
            }
            cells.scale += count * (value + total.ln());
            cells.raised += count * total.ln();
            cells.parts.push(masses);
        }
        cells
    }

    fn compose(self, composition: &Composition, tilt: f64) -> Result<LossGrid, AccountingError> {
        // Treat NaN as too large.
        if self.raised.is_nan() || self.raised > MOST_RAISED {
            return Err(AccountingError::TooCoarse);
        }
        let length = self.parts.first().map_or(1, Vec::len);
        let fft = Fft::new(length);
        let mut product = vec![Complex::real(1.0); length];
        for (mut masses, (_, count)) in self.parts.into_iter().zip(&composition.parts) {
            fft.forward(&mut masses);
            for (product, mass) in product.iter_mut().zip(&masses) {
                let ln = mass.ln();
                *product = *product * Complex::new(count * ln.re, count * ln.im).exp();
            }
        }
        fft.inverse(&mut product);
        let start = self.start;
        let at = |i: usize| product[(start + i as i64).rem_euclid(length as i64) as usize].re.max(0.0);
        let masses: Vec<f64> = (0..length).map(at).collect();
        let total: f64 = masses.iter().sum();
        if total.is_nan() || (total - 1.0).abs() > DRIFT {
            return Err(AccountingError::TooCoarse);
        }
        let events: f64 = composition.parts.iter().map(|(_, count)| count).sum();
        let missing = 2.0 * (self.raised - OUTSIDE).exp() + ROUNDING * (events + 100.0);
        Ok(LossGrid { start, spacing: self.spacing, masses, tilt, scale: self.scale, missing })
    }
}

/// Returns the range of losses outside which the tilted distribution has a mass below `e^{-OUTSIDE}`, using
/// Chernoff bounds.
fn window(composition: &Composition, direction: Direction, saddle: &SaddlePoint) -> Range<f64> {
    let mut low = f64::NEG_INFINITY;
    let mut high = f64::INFINITY;
    let (least, most) = composition.range(direction);
    let largest = (16.0 / saddle.variance.sqrt()).min(100.0 * (saddle.s + 1.0));
    for power in -8..=0 {
        let shift = 2.0_f64.powi(power) * largest;
        let moved = |shift: f64| composition.derivatives(direction, saddle.s + shift)[0] - saddle.value;
        high = high.min((moved(shift) + OUTSIDE) / shift);
        low = low.max((moved(-shift) + OUTSIDE) / -shift);
    }
    // Pad the range slightly in case the loss takes only one value.
    let room = 1e-6 * (most - least);
    low.max(least) - room..high.min(most) + room
}

struct MassSplitter {
    spacing: f64,
    tilt: f64,
    /// Logarithm of the total tilted mass.
    value: f64,
    direction: Direction,
}

impl MassSplitter {
    /// Splits the point with log-probability `ln_q` and privacy loss `ln p/q` between the two adjacent grid
    /// points.
    fn split(&self, ln_q: f64, loss: f64, masses: &mut [Complex]) {
        let (ln_p, loss) = match self.direction {
            Direction::Remove => (ln_q + loss, loss),
            Direction::Add => (ln_q, -loss),
        };
        let below = (loss / self.spacing).floor();
        let above_share = -(below * self.spacing - loss).exp_m1() / -(-self.spacing).exp_m1();
        let above_share = above_share.clamp(0.0, 1.0);
        let tilted = |steps: f64| (ln_p + self.tilt * steps * self.spacing - self.value).exp();
        let length = masses.len() as i64;
        let mut add = |steps: f64, share: f64| {
            masses[(steps as i64).rem_euclid(length) as usize].re += share * tilted(steps);
        };
        add(below, 1.0 - above_share);
        add(below + 1.0, above_share);
    }
}
