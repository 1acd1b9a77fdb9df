//! The Rényi differential privacy accountant (Mironov 2017). It needs no analysis of rounding errors, and it
//! decides when a run must stop.
//!
//! `ε(α)` has a single minimum, so the best order is found by search and not taken from a fixed list.

use super::report::AccountingError;
use crate::{
    Adjacency, Mechanism, PrivacyEvent, PrivacyLedger, Sampling, distributed, fixed_size,
    loss::PrivacyLoss,
    moments::Direction,
    numeric::{
        search::minimise,
        special::{ln_binomial, ln_sum_exp},
    },
    strategy::correlated_mu,
};

/// Lower bound on α − 1. Closer to 1, the conversion to ε loses precision.
const LEAST_LESS_ONE: f64 = 0.01;
const MOST_LESS_ONE: f64 = 65_536.0;

/// An ε and the Rényi order at which it was obtained.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EpsilonAtOrder {
    /// The privacy parameter ε.
    pub epsilon: f64,
    /// The Rényi order α.
    pub order: f64,
}

/// Converts a ledger's total Rényi divergence at one order to ε (Canonne, Kamath and Steinke 2020,
/// proposition 12).
pub fn to_epsilon(divergence: f64, order: f64, delta: f64) -> f64 {
    // If the total variation distance is below δ by a Pinsker-type inequality, ε is 0.
    if delta * delta > -(-divergence).exp_m1() {
        return 0.0;
    }
    divergence + (-1.0 / order).ln_1p() - (delta * order).ln() / (order - 1.0)
}

/// Converts a Rényi divergence at one order to `ln δ`, by the same proposition.
pub fn to_ln_delta(divergence: f64, order: f64, epsilon: f64) -> f64 {
    let pinsker = 0.5 * (-(-divergence).exp_m1()).ln();
    let at_order = (order - 1.0) * (divergence - epsilon + (-1.0 / order).ln_1p()) - order.ln();
    at_order.min(pinsker).min(0.0)
}

/// Returns the ledger's total Rényi divergence at `order`, for groups of `group` units.
///
/// # Errors
/// Fails if no bound is known for an event, or the order is not above 1.
pub fn divergence(ledger: &PrivacyLedger, order: f64, group: u32) -> Result<f64, AccountingError> {
    RdpCurve::new(ledger, group)?.at(order)
}

/// Returns the smallest ε over all orders.
///
/// # Errors
/// Fails if no bound is known for an event, or `delta` is 0.
pub fn epsilon(ledger: &PrivacyLedger, delta: f64, group: u32) -> Result<EpsilonAtOrder, AccountingError> {
    if delta <= 0.0 {
        return Err(AccountingError::DeltaZero);
    }
    let curve = RdpCurve::new(ledger, group)?;
    let (order, epsilon) = curve.least(|divergence, order| to_epsilon(divergence, order, delta));
    Ok(EpsilonAtOrder { epsilon: epsilon.max(0.0), order })
}

/// Returns the smallest ε over the given `orders`, all above 1. Use this to compare with accountants that
/// have a fixed list.
///
/// # Errors
/// Fails in the same cases as [`epsilon`].
pub fn epsilon_of_orders(
    ledger: &PrivacyLedger,
    delta: f64,
    orders: &[f64],
) -> Result<EpsilonAtOrder, AccountingError> {
    let curve = RdpCurve::new(ledger, 1)?;
    let mut best = EpsilonAtOrder { epsilon: f64::INFINITY, order: f64::NAN };
    for order in orders {
        let epsilon = to_epsilon(curve.at(*order)?, *order, delta).max(0.0);
        if epsilon < best.epsilon {
            best = EpsilonAtOrder { epsilon, order: *order };
        }
    }
    Ok(best)
}

/// Returns the smallest δ at `epsilon` over all orders.
///
/// # Errors
/// Fails if no bound is known for an event.
pub fn delta(ledger: &PrivacyLedger, epsilon: f64, group: u32) -> Result<f64, AccountingError> {
    let curve = RdpCurve::new(ledger, group)?;
    Ok(curve.least(|divergence, order| to_ln_delta(divergence, order, epsilon)).1.exp())
}

/// Returns an upper bound on `δ(ε)` at each of `epsilons`, from orders up to `max_order`.
pub(crate) fn profile(
    ledger: &PrivacyLedger,
    epsilons: &[f64],
    max_order: f64,
) -> Result<Vec<f64>, AccountingError> {
    let curve = RdpCurve::new(ledger, 1)?;
    let orders = (0..48).map(|step| 1.0 + (max_order - 1.0) * 0.9_f64.powi(step));
    let known: Vec<_> = orders.map(|order| (curve.sum(order), order)).collect();
    let bound = |epsilon: &f64| {
        known
            .iter()
            .map(|(divergence, order)| to_ln_delta(*divergence, *order, *epsilon))
            .fold(0.0, f64::min)
            .exp()
    };
    Ok(epsilons.iter().map(bound).collect())
}

/// A ledger's Rényi divergence as a function of the order.
pub(crate) struct RdpCurve {
    parts: Vec<(DivergenceSource, f64)>,
}

/// How an event's Rényi divergence is computed.
enum DivergenceSource {
    /// The divergence is `rate·α`, as for Gaussian mechanisms without subsampling.
    Linear(f64),
    /// The divergence is computed from a dominating pair of distributions.
    Pair(PrivacyLoss),
    /// `ln A_α` is known for integers α ≥ 2 and interpolated between them.
    Integers(Box<dyn Fn(u32) -> f64>),
}

impl RdpCurve {
    pub(crate) fn new(ledger: &PrivacyLedger, group: u32) -> Result<Self, AccountingError> {
        let source =
            |(event, count)| Ok((DivergenceSource::from_event(event, ledger.adjacency(), group)?, count));
        Ok(Self { parts: ledger.merged().into_iter().map(source).collect::<Result<_, AccountingError>>()? })
    }

    pub(crate) fn at(&self, order: f64) -> Result<f64, AccountingError> {
        if order.is_nan() || order <= 1.0 {
            return Err(AccountingError::Order(order));
        }
        Ok(self.sum(order))
    }

    fn sum(&self, order: f64) -> f64 {
        self.parts.iter().map(|(source, count)| count * source.divergence(order)).sum()
    }

    /// Minimises `value(divergence, order)` over the order, assuming a single minimum. Returns the order and
    /// the value.
    fn least(&self, value: impl Fn(f64, f64) -> f64) -> (f64, f64) {
        let at = |ln_less: f64| {
            let order = 1.0 + ln_less.exp();
            let value = value(self.sum(order), order);
            if value.is_nan() { f64::INFINITY } else { value }
        };
        let mut low = LEAST_LESS_ONE.ln();
        let mut middle = 0.0;
        let mut high = std::f64::consts::LN_2;
        let mut here = at(middle);
        let mut there = at(high);
        while there < here && high < MOST_LESS_ONE.ln() {
            (low, middle, here) = (middle, high, there);
            high += std::f64::consts::LN_2;
            there = at(high);
        }
        let (ln_less, value) = minimise(low, high, 1e-4, at);
        let searched = (1.0 + ln_less.exp(), value);
        if !self.parts.iter().any(|(source, _)| matches!(source, DivergenceSource::Integers(_))) {
            return searched;
        }
        // Bounds at integer orders are minima of several bounds and may have several local minima, so scan
        // them too.
        let whole = (2..=256).map(|order| (f64::from(order), at(f64::from(order - 1).ln())));
        whole.fold(searched, |best, next| if next.1 < best.1 { next } else { best })
    }
}

impl DivergenceSource {
    fn from_event(event: &PrivacyEvent, adjacency: Adjacency, group: u32) -> Result<Self, AccountingError> {
        let far = adjacency.sensitivity_factor() * f64::from(group);
        let mechanism = &event.mechanism;
        if event.sampling == Sampling::Everyone {
            let gaussian = match mechanism {
                Mechanism::Gaussian { noise_multiplier }
                | Mechanism::GaussianThreshold { noise_multiplier, .. } => Some(1.0 / noise_multiplier.get()),
                Mechanism::DiscreteGaussian { deviation, sensitivity, dimensions }
                    if dimensions.get() > 1 =>
                {
                    Some(sensitivity.get() as f64 / deviation.get())
                }
                mechanism => correlated_mu(mechanism),
            };
            if let Some(mu) = gaussian {
                return Ok(Self::Linear(0.5 * (mu * far).powi(2)));
            }
        }
        if let (Sampling::FixedSize { population, sample }, Mechanism::Gaussian { noise_multiplier }) =
            (event.sampling, mechanism)
        {
            if group > 1 {
                return Err(AccountingError::Group);
            }
            let rate = sample.get() as f64 / population.get() as f64;
            return Ok(Self::Integers(fixed_size::ln_moments(rate, noise_multiplier.get() / far)));
        }
        if let Some(loss) = PrivacyLoss::from_event(event, adjacency, group) {
            return Ok(Self::Pair(loss));
        }
        Self::bounded(event, far, group)
    }

    /// Handles mechanisms that have divergence bounds but no known dominating pair.
    fn bounded(event: &PrivacyEvent, far: f64, group: u32) -> Result<Self, AccountingError> {
        let whole = match event.mechanism.clone() {
            Mechanism::DiscreteGaussian { deviation, sensitivity, .. } => {
                let rate = 0.5 * (far * sensitivity.get() as f64 / deviation.get()).powi(2);
                Box::new(move |order: u32| rate * f64::from(order)) as Box<dyn Fn(u32) -> f64>
            }
            mechanism @ (Mechanism::Skellam { .. } | Mechanism::DistributedDiscreteGaussian { .. }) => {
                distributed::divergence(&mechanism, far).ok_or(AccountingError::NoDominatingPair)?
            }
            _ => return Err(AccountingError::Group),
        };
        match event.sampling {
            Sampling::Everyone => {
                Ok(Self::Integers(Box::new(move |order| f64::from(order - 1) * whole(order))))
            }
            Sampling::Poisson { .. } if group > 1 => Err(AccountingError::Group),
            Sampling::Poisson { rate } => {
                let tight = matches!(event.mechanism, Mechanism::DiscreteGaussian { .. });
                Ok(Self::Integers(Box::new(move |order| amplified(rate.get(), order, &whole, tight))))
            }
            _ => Err(AccountingError::NoDominatingPair),
        }
    }

    fn divergence(&self, order: f64) -> f64 {
        match self {
            Self::Linear(rate) => rate * order,
            Self::Pair(loss) => {
                let at = |direction: Direction| {
                    let t = direction.exponent(order - 1.0);
                    loss.points(t).ln_moment(t)
                };
                let forward = at(Direction::Remove);
                let moment = if loss.is_symmetric() { forward } else { forward.max(at(Direction::Add)) };
                moment.max(0.0) / (order - 1.0)
            }
            Self::Integers(ln_moment) => {
                // (α − 1)·D_α is convex in α and 0 at 1 (Wang, Balle and Kasiviswanathan 2019, corollary 10).
                let below = order.floor();
                let at = |order: f64| if order < 2.0 { 0.0 } else { ln_moment(order as u32) };
                let part = order - below;
                let above = if part > 0.0 { part * at(below + 1.0) } else { 0.0 };
                ((1.0 - part) * at(below) + above) / (order - 1.0)
            }
        }
    }
}

/// Returns `ln A_α` of a Poisson-subsampled mechanism whose divergences without sampling are `whole` (Zhu and
/// Wang 2019, theorems 5 and 8). Set `tight` if the pair is symmetric, as it is for discrete Gaussian noise.
fn amplified(rate: f64, order: u32, whole: impl Fn(u32) -> f64, tight: bool) -> f64 {
    let alpha = f64::from(order);
    let unamplified = (alpha - 1.0) * whole(order);
    if rate >= 1.0 || order > 4096 {
        return unamplified;
    }
    // Subtract the expansion of 1 = ((1 − q) + q)^α, which cancels terms 0 and 1 and leaves only the excess
    // over 1.
    let mut terms = Vec::with_capacity(order as usize);
    for l in 2..=order {
        let factor = if l > 2 && !tight { 3.0_f64 } else { 1.0 };
        let k = f64::from(l);
        let weight = ln_binomial(alpha, k) + k * rate.ln() + (alpha - k) * (-rate).ln_1p();
        let exponent = (k - 1.0) * whole(l) + factor.ln();
        let ln_excess = if exponent > 30.0 { exponent } else { exponent.exp_m1().ln() };
        terms.push(weight + ln_excess);
    }
    let ln_excess = ln_sum_exp(&terms);
    let ln_moment = if ln_excess > 30.0 { ln_excess } else { ln_excess.exp().ln_1p() };
    ln_moment.min(unamplified)
}
