//! Bounds for distributed differential privacy under secure aggregation: the divergences of summed integer
//! noise shares, and the norms of rounded contributions (Kairouz, Liu and Steinke 2021; Agarwal, Kairouz and
//! Liu 2021).

use crate::Mechanism;

/// Returns the Rényi divergence, as a function of the integer order, of Skellam noise or discrete Gaussian
/// shares. `far` is the sensitivity as a multiple of one contribution's norm.
pub(crate) fn divergence(mechanism: &Mechanism, far: f64) -> Option<Box<dyn Fn(u32) -> f64>> {
    match *mechanism {
        Mechanism::Skellam { variance, l1, l2 } => {
            let variance = variance.get();
            let l1 = far * l1.get();
            let l2 = far * l2.get();
            Some(Box::new(move |order| skellam(variance, l1, l2, f64::from(order))))
        }
        Mechanism::DistributedDiscreteGaussian { shares, deviation, dimensions, l1, l2 } => {
            let scale = (shares.get() as f64).sqrt() * deviation.get();
            let l1 = far * l1.get() / scale;
            let l2 = far * l2.get() / scale;
            let tau = tau(shares.get(), deviation.get());
            let dimensions = dimensions.get() as f64;
            Some(Box::new(move |order| discrete_gaussian(tau, dimensions, l1, l2, f64::from(order))))
        }
        _ => None,
    }
}

/// Returns the Rényi divergence of Skellam noise at an integer order (Agarwal, Kairouz and Liu 2021, theorem
/// 3.5).
fn skellam(variance: f64, l1: f64, l2: f64, order: f64) -> f64 {
    let square = l2 * l2;
    let gap = ((2.0 * order - 1.0) * square + 6.0 * l1) / (4.0 * variance * variance);
    0.5 * order * square / variance + gap.min(1.5 * l1 / variance)
}

/// Returns τ, which bounds per dimension how far a sum of discrete Gaussian shares is from a discrete
/// Gaussian: `10 Σ_{k<n} e^{-2π²σ²k/(k+1)}` (Kairouz, Liu and Steinke 2021, theorem 1).
///
/// τ grows rapidly for σ below 1, and is below 1e-16 for σ ≥ 2.
pub fn tau(shares: u64, deviation: f64) -> f64 {
    let rate = 2.0 * std::f64::consts::PI.powi(2) * deviation * deviation;
    let term = |k: u64| (-rate * (k as f64 / (k + 1) as f64)).exp();
    10.0 * (1..shares).map(term).sum::<f64>()
}

/// Returns the smallest of the three bounds in theorem 1. Norms are in units of the total noise's standard
/// deviation.
fn discrete_gaussian(tau: f64, dimensions: f64, l1: f64, l2: f64, order: f64) -> f64 {
    let half = 0.5 * order;
    let additive = half * l2 * l2 + tau * dimensions;
    let cross = half * (l2 * l2 + 2.0 * l1 * tau + tau * tau * dimensions);
    let norms = half * (l2 + dimensions.sqrt() * tau).powi(2);
    additive.min(cross).min(norms)
}

/// Bounds the L2 norm of a vector with norm `l2` after conditional stochastic rounding to integers (Kairouz,
/// Liu and Steinke 2021, proposition 22).
///
/// Rounding is repeated until the bound holds, and each attempt fails with probability below `beta`. With
/// `beta` = 0, the bound holds for every rounding.
pub fn rounded_norm(l2: f64, dimensions: u64, beta: f64) -> f64 {
    let root = (dimensions as f64).sqrt();
    let always = l2 + root;
    if beta <= 0.0 {
        return always;
    }
    let likely = l2 * l2 + 0.25 * dimensions as f64 + (-2.0 * beta.ln()).sqrt() * (l2 + 0.5 * root);
    always.min(likely.sqrt())
}

/// Bounds the L1 norm of an integer vector with L2 norm `l2`, as `l2·min(√dimensions, l2)`.
pub fn integer_l1(l2: f64, dimensions: u64) -> f64 {
    l2 * (dimensions as f64).sqrt().min(l2)
}
