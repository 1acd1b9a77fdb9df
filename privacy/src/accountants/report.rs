//! Selection among the accountants: reports the smallest ε from those that are sound for a ledger.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{contour, gaussian, pld, pure, rdp};
use crate::PrivacyLedger;

/// A method of privacy accounting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Accountant {
    /// Basic composition of pure ε-DP.
    Pure,
    /// Exact closed form for Gaussian mechanisms without subsampling.
    Gaussian,
    /// Rényi differential privacy.
    Rdp,
    /// Numerical contour integration of the privacy profile.
    Contour,
    /// Discretised privacy loss distribution.
    Pld,
}

impl Accountant {
    /// All accountants, in the order in which they are tried.
    pub const ALL: [Self; 5] = [Self::Pure, Self::Gaussian, Self::Rdp, Self::Contour, Self::Pld];

    /// Returns the accountant's name as written in a run file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pure => "pure",
            Self::Gaussian => "gaussian",
            Self::Rdp => "rdp",
            Self::Contour => "contour",
            Self::Pld => "pld",
        }
    }

    /// Returns the ledger's ε at `delta` for groups of `group` units. Pass 1 for a single unit.
    ///
    /// # Errors
    /// Fails if this accountant cannot give a sound bound for the ledger.
    pub fn epsilon(self, ledger: &PrivacyLedger, delta: f64, group: u32) -> Result<f64, AccountingError> {
        let thresholds = threshold_delta(ledger, group)?;
        if thresholds > 0.0 && thresholds >= delta {
            return Err(AccountingError::Threshold);
        }
        let delta = delta - thresholds;
        match self {
            Self::Pure => pure::epsilon(ledger, group).ok_or(AccountingError::NotPure),
            Self::Gaussian => {
                Ok(gaussian::mu(ledger, group).ok_or(AccountingError::NotGaussian)?.epsilon(delta))
            }
            Self::Rdp => rdp::epsilon(ledger, delta, group).map(|best| best.epsilon),
            Self::Contour => contour::epsilon(ledger, delta, group),
            Self::Pld => pld::epsilon(ledger, delta, group),
        }
    }

    /// Returns the ledger's δ at `epsilon` for groups of `group` units.
    ///
    /// # Errors
    /// Fails in the same cases as [`Accountant::epsilon`].
    pub fn delta(self, ledger: &PrivacyLedger, epsilon: f64, group: u32) -> Result<f64, AccountingError> {
        let thresholds = threshold_delta(ledger, group)?;
        let of_noise = match self {
            Self::Pure => {
                let pure = pure::epsilon(ledger, group).ok_or(AccountingError::NotPure)?;
                Ok(if pure <= epsilon { 0.0 } else { 1.0 })
            }
            Self::Gaussian => {
                Ok(gaussian::mu(ledger, group).ok_or(AccountingError::NotGaussian)?.delta(epsilon))
            }
            Self::Rdp => rdp::delta(ledger, epsilon, group),
            Self::Contour => contour::delta(ledger, epsilon, group),
            Self::Pld => pld::delta(ledger, epsilon, group),
        };
        Ok(of_noise? + thresholds)
    }
}

/// A threshold hides the value of one unit, and not that of a group.
fn threshold_delta(ledger: &PrivacyLedger, group: u32) -> Result<f64, AccountingError> {
    Some(ledger.threshold_delta()).filter(|delta| *delta <= 0.0 || group == 1).ok_or(AccountingError::Group)
}

/// Why an accountant cannot give a bound.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum AccountingError {
    /// This accountant has a finite ε only for δ above 0.
    #[error("δ is 0, for which this accountant has no finite ε")]
    DeltaZero,
    /// Thresholds have used all of δ, or a Rényi filter has none for them.
    #[error("no δ is left for the threshold of a survey of values")]
    Threshold,
    /// An event is not pure ε-DP.
    #[error("an event has no pure ε")]
    NotPure,
    /// An event is subsampled or is not a Gaussian mechanism.
    #[error("an event is not a Gaussian mechanism without subsampling")]
    NotGaussian,
    /// An event has only moment bounds and no known dominating pair.
    #[error("an event has no known dominating pair of distributions")]
    NoDominatingPair,
    /// No group privacy bound is known for an event.
    #[error("no group privacy bound is known for an event")]
    Group,
    /// Every event's privacy loss has point masses, so its transform does not decay.
    #[error("every event has a discrete privacy loss, so the contour integral cannot converge")]
    DiscreteLoss,
    /// The contour integral did not converge.
    #[error("the integral did not converge")]
    NotConverged,
    /// δ is no larger than the mass of the truncated tails.
    #[error("δ is too small to resolve in double precision")]
    TooSmall,
    /// There are too many events for the finest PLD grid.
    #[error("the finest grid is too coarse for so many events")]
    TooCoarse,
    /// The Rényi order is not above 1.
    #[error("the order is {0}, expected a number above 1")]
    Order(f64),
}

/// A ledger's ε and the accountant that computed it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct EpsilonReport {
    /// The privacy parameter ε. It is infinite if the ledger has no finite bound at this δ.
    pub epsilon: f64,
    /// Accountant that gives this ε.
    pub accountant: Accountant,
}

/// Returns the smallest sound ε at `delta` for groups of `group` units.
///
/// The closed form and the contour accountant are exact when they apply, so the PLD accountant is then
/// skipped.
pub fn epsilon(ledger: &PrivacyLedger, delta: f64, group: u32) -> EpsilonReport {
    let (epsilon, accountant) = least(|accountant| accountant.epsilon(ledger, delta, group));
    EpsilonReport { epsilon, accountant }
}

/// Returns the smallest sound δ at `epsilon` for groups of `group` units, and the accountant that computed
/// it.
pub fn delta(ledger: &PrivacyLedger, epsilon: f64, group: u32) -> (f64, Accountant) {
    let (delta, accountant) = least(|accountant| accountant.delta(ledger, epsilon, group));
    (delta.min(1.0), accountant)
}

fn least(ask: impl Fn(Accountant) -> Result<f64, AccountingError>) -> (f64, Accountant) {
    let mut best = (f64::INFINITY, Accountant::Rdp);
    for accountant in Accountant::ALL {
        let Ok(value) = ask(accountant) else { continue };
        if value < best.0 {
            best = (value, accountant);
        }
        if matches!(accountant, Accountant::Gaussian | Accountant::Contour) {
            break;
        }
    }
    best
}
