//! Log-moments `ln E_Q[e^{tL}]` of a ledger's privacy loss, for real and complex `t`.
//!
//! Because `E_Q[e^L] = 1`, we have `E_Q[e^{tL}] − 1 = E_Q[e^{tL} − 1 − t(e^L − 1)]`. Summing the right-hand
//! side avoids cancellation, so a loss of 1e-9 per round stays accurate over a million rounds.

mod vertical;

pub(crate) use vertical::VerticalMoments;

use crate::{
    AccountingError, PrivacyLedger,
    loss::{PrivacyLoss, QuadraturePoints},
};

/// Which of the two neighbouring datasets the privacy loss is evaluated under.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// The loss `ln dP/dQ` under `P`, where the unit is present.
    Remove,
    /// The loss `ln dQ/dP` under `Q`, where the unit is absent.
    Add,
}

impl Direction {
    /// Returns the exponent `t` for which `E_Q[e^{t ln dP/dQ}]` equals `E[e^{sL}]` in this direction.
    pub(crate) fn exponent(self, s: f64) -> f64 {
        match self {
            Self::Remove => s + 1.0,
            Self::Add => -s,
        }
    }
}

/// The privacy losses of a ledger's distinct events and their counts, with the tails truncated.
///
/// A very large but very unlikely loss would dominate the moments without affecting δ, so its mass is added
/// to δ instead.
#[derive(Debug, Clone)]
pub(crate) struct Composition {
    pub(crate) parts: Vec<(PrivacyLoss, f64)>,
    /// Probability mass truncated from each tail of a single application.
    pub(crate) tail: f64,
    /// Total probability mass truncated over all applications.
    pub(crate) lost: f64,
}

impl Composition {
    /// Builds the composition, truncating tails of total mass `lost`. Returns `None` if an event has no
    /// dominating pair.
    pub(crate) fn from_ledger(ledger: &PrivacyLedger, group: u32, lost: f64) -> Option<Self> {
        let part = |(event, count)| Some((PrivacyLoss::from_event(event, ledger.adjacency(), group)?, count));
        let parts: Vec<(PrivacyLoss, f64)> = ledger.merged().into_iter().map(part).collect::<Option<_>>()?;
        let count: f64 = parts.iter().map(|(_, count)| count).sum();
        let tail = (0.5 * lost / count.max(1.0)).max(1e-250);
        Some(Self { parts, tail, lost: 2.0 * tail * count })
    }

    /// Returns the widest range of losses of any single event.
    pub(crate) fn widest_loss_range(&self) -> f64 {
        let one = |points: &QuadraturePoints| points.range().1 - points.range().0;
        self.points(1.0, 0.0).iter().map(one).fold(0.0, f64::max)
    }

    /// Returns the part of `delta` that remains after the truncated tails.
    ///
    /// # Errors
    /// Fails if at most half of it remains.
    pub(crate) fn remaining_delta(&self, delta: f64) -> Result<f64, AccountingError> {
        let rest = delta - self.lost;
        if rest > 0.5 * delta { Ok(rest) } else { Err(AccountingError::TooSmall) }
    }

    /// Returns each event's quadrature points, for exponents with real part up to `t` and imaginary part up
    /// to `oscillation`.
    pub(crate) fn points(&self, t: f64, oscillation: f64) -> Vec<QuadraturePoints> {
        self.parts.iter().map(|(loss, _)| loss.without_tails(self.tail, t, oscillation)).collect()
    }

    /// Returns the smallest and largest total loss of the ledger.
    pub(crate) fn range(&self, direction: Direction) -> (f64, f64) {
        let mut low = 0.0;
        let mut high = 0.0;
        for (points, (_, count)) in self.points(1.0, 0.0).iter().zip(&self.parts) {
            let (least, most) = points.range();
            (low, high) = (low + count * least, high + count * most);
        }
        if direction == Direction::Remove { (low, high) } else { (-high, -low) }
    }

    pub(crate) fn directions(&self) -> &'static [Direction] {
        let symmetric = self.parts.iter().all(|(loss, _)| loss.is_symmetric());
        if symmetric { &[Direction::Remove] } else { &[Direction::Remove, Direction::Add] }
    }

    /// Returns the cumulant generating function `F` and its derivatives `F'` and `F''` at a real `s`.
    pub(crate) fn derivatives(&self, direction: Direction, s: f64) -> [f64; 3] {
        let t = direction.exponent(s);
        let sign = if direction == Direction::Remove { 1.0 } else { -1.0 };
        let mut sum = [0.0; 3];
        for (points, (_, count)) in self.points(t, 0.0).iter().zip(&self.parts) {
            let [value, first, second] = points.derivatives(t);
            sum[0] += count * value;
            sum[1] += count * sign * first;
            sum[2] += count * second;
        }
        sum
    }
}

impl QuadraturePoints {
    /// Returns `ln E_Q[e^{tL}]`.
    pub(crate) fn ln_moment(&self, t: f64) -> f64 {
        let top = self.top(t);
        if top > 300.0 {
            let sum: f64 = self.iter().map(|(ln_q, loss)| (ln_q + t * loss - top).exp()).sum();
            return top + sum.ln();
        }
        self.iter().map(|(ln_q, loss)| excess(ln_q, loss, t)).sum::<f64>().ln_1p()
    }

    /// Returns `K = ln E_Q[e^{tL}]` and its first two derivatives in `t`.
    pub(crate) fn derivatives(&self, t: f64) -> [f64; 3] {
        let top = self.top(t).max(0.0);
        let [mut first, mut second, mut sum] = [0.0; 3];
        for (ln_q, loss) in self.iter() {
            let tilted = (ln_q + t * loss - top).exp();
            // Subtract E_Q[e^L − 1], which is 0, to avoid cancellation in E_Q[L].
            let centred = if top < 300.0 { (ln_q - top).exp() * loss.exp_m1() } else { 0.0 };
            sum += tilted;
            first += tilted * loss - if centred.is_finite() { centred } else { 0.0 };
            second += tilted * loss * loss;
        }
        let first = first / sum;
        let second = second / sum;
        [self.ln_moment(t), first, second - first * first]
    }

    /// Returns `ln E_Q[(e^L − 1)^n]` for an even `n`.
    pub(crate) fn ln_central(&self, n: i32) -> f64 {
        let terms = self.iter().map(|(ln_q, loss)| {
            let ln_size = if loss > 30.0 { loss } else { loss.exp_m1().abs().ln() };
            ln_q + f64::from(n) * ln_size
        });
        crate::numeric::special::ln_sum_exp(&terms.collect::<Vec<_>>())
    }

    fn iter(&self) -> impl Iterator<Item = (f64, f64)> {
        self.ln_q.iter().copied().zip(self.loss.iter().copied())
    }

    fn top(&self, t: f64) -> f64 {
        self.iter().map(|(ln_q, loss)| ln_q + t * loss).fold(f64::NEG_INFINITY, f64::max)
    }
}

/// `q·(e^{tL} − 1 − t(e^L − 1))`, never negative for a real `t` outside (0, 1).
fn excess(ln_q: f64, loss: f64, t: f64) -> f64 {
    let u = loss.exp_m1();
    if t.abs() * u.abs() < 0.05 && u.abs() < 0.05 {
        // Σ_{k≥2} (t choose k) u^k
        let mut tail = 1.0;
        for k in (3..=12).rev() {
            let k = f64::from(k);
            tail = 1.0 + (t - k + 1.0) / k * u * tail;
        }
        return ln_q.exp() * 0.5 * t * (t - 1.0) * u * u * tail;
    }
    if loss > 300.0 {
        return (ln_q + t * loss).exp() - t * (ln_q + loss).exp();
    }
    if (t * loss).abs() < 1.0 {
        return ln_q.exp() * ((t * loss).exp_m1() - t * u);
    }
    (ln_q + t * loss).exp() - ln_q.exp() * (1.0 + t * u)
}
