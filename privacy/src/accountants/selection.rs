//! The privacy cost of hyperparameter tuning (Papernot and Steinke 2022). Choosing the best of several
//! private runs leaks information too.

use super::{
    rdp::{self, EpsilonAtOrder, RdpCurve},
    report::AccountingError,
};
use crate::{ParameterError, Positive, PrivacyLedger, numeric::search::bisect, parameters::require};

/// Distribution of the number of runs. The bounds require this number to be random.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Repetitions {
    /// Truncated negative binomial distribution. Shape 1 is geometric, and shape 0 is logarithmic.
    NegativeBinomial {
        /// Shape parameter, at least 0.
        shape: f64,
    },
    /// Poisson distribution.
    Poisson,
}

/// Indices of the Rényi orders over which the bounds are minimised.
const ORDERS: std::ops::RangeInclusive<u32> = 1..=240;

/// Returns the ε of making `mean` runs on average, each with this ledger, and publishing only the best one
/// (theorems 2 and 6).
///
/// # Errors
/// Fails if no bound is known for an event, or `delta` is 0.
pub fn epsilon(
    ledger: &PrivacyLedger,
    delta: f64,
    mean: Positive,
    repetitions: Repetitions,
) -> Result<EpsilonAtOrder, SelectionError> {
    let mean = mean.get();
    require(mean >= 1.0, "mean", mean, "a number of runs from 1")?;
    require(delta > 0.0, "delta", delta, "a number above 0")?;
    let curve = RdpCurve::new(ledger, 1)?;
    // The orders are 1.05, 1.1, … 11, then integers that grow by 10% each.
    let order = |i: u32| {
        if i <= 200 { 1.0 + 0.05 * f64::from(i) } else { (11.0 * 1.1_f64.powi(i as i32 - 200)).floor() }
    };
    let runs: Vec<(f64, f64)> =
        ORDERS.map(|i| Ok((order(i), curve.at(order(i))?))).collect::<Result<_, AccountingError>>()?;
    let added: Box<dyn Fn(f64) -> f64> = match repetitions {
        Repetitions::NegativeBinomial { shape } => {
            require(shape >= 0.0 && shape.is_finite(), "shape", shape, "a finite number from 0")?;
            let ln_gamma = gamma(shape, mean).ln();
            let least = runs.iter().map(|(order, run)| (1.0 - 1.0 / order) * run - ln_gamma / order);
            let constant = (1.0 + shape) * least.fold(f64::INFINITY, f64::min);
            Box::new(move |_| constant)
        }
        Repetitions::Poisson => {
            let runs = runs.clone();
            Box::new(move |order| {
                let epsilon = (1.0 / (order - 1.0)).ln_1p();
                let ln_delta = runs.iter().map(|(order, run)| rdp::to_ln_delta(*run, *order, epsilon));
                mean * ln_delta.fold(0.0, f64::min).exp()
            })
        }
    };
    let total = runs.iter().map(|(order, run)| {
        let divergence = run + mean.ln() / (order - 1.0) + added(*order);
        EpsilonAtOrder { epsilon: rdp::to_epsilon(divergence, *order, delta).max(0.0), order: *order }
    });
    let none = EpsilonAtOrder { epsilon: f64::INFINITY, order: f64::NAN };
    Ok(total.fold(none, |best, next| if next.epsilon < best.epsilon { next } else { best }))
}

/// Why the ε of a selection could not be computed.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum SelectionError {
    /// A parameter is out of range.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    /// No Rényi bound is known for a single run.
    #[error(transparent)]
    Refusal(#[from] AccountingError),
}

/// Returns the parameter γ of the truncated negative binomial distribution with this shape and mean
/// (definition 1).
fn gamma(shape: f64, mean: f64) -> f64 {
    let mean_of = |gamma: f64| {
        let ln = gamma.ln();
        // These are ln γ/(γ − 1) and (γ^shape − 1)/(shape·ln γ). Both tend to 1 where they become 0/0.
        let a = if gamma > 1.0 - 1e-9 { 1.0 } else { ln / (gamma - 1.0) };
        let x = shape * ln;
        let b = if x.abs() < 1e-9 { 1.0 } else { x.exp_m1() / x };
        1.0 / (gamma * a * b)
    };
    let most = (2.0 * (shape + 1.0) / mean).min(1.0);
    bisect(1e-300, most, 200, |gamma| mean_of(gamma) > mean).0
}
