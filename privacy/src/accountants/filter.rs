//! Privacy filters, which enforce a budget even when a run's parameters are chosen adaptively from earlier
//! outputs.
//!
//! The contour and PLD accountants assume a schedule that is fixed in advance. A filter instead fixes a bound
//! on the total cost before the run, and rejects any release that would exceed it (Rogers, Roth, Ullman and
//! Vadhan 2016). Summing costs is valid for a single Rényi order chosen in advance, and for the ρ of zCDP
//! (Feldman and Zrnic 2021, theorem 4.3; Whitehouse et al. 2023, theorem 1).

use serde::{Deserialize, Serialize};

use super::{rdp, report::AccountingError, zcdp};
use crate::{
    ParameterError, PrivacyBudget, PrivacyEvent, PrivacyLedger, numeric::search::bisect, parameters::require,
};

/// The measure of privacy cost that a filter sums.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", try_from = "RawMeasure")]
pub enum CostMeasure {
    /// The Rényi divergence at one fixed order.
    Renyi {
        /// The Rényi order α, above 1 and below 1e6.
        order: f64,
    },
    /// The parameter ρ of zero-concentrated DP (zCDP), which does not benefit from sampling.
    Concentrated,
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
enum RawMeasure {
    Renyi { order: f64 },
    Concentrated,
}

impl TryFrom<RawMeasure> for CostMeasure {
    type Error = ParameterError;

    fn try_from(raw: RawMeasure) -> Result<Self, ParameterError> {
        let measure = match raw {
            RawMeasure::Renyi { order } => Self::Renyi { order },
            RawMeasure::Concentrated => Self::Concentrated,
        };
        measure.check().map(|()| measure)
    }
}

impl CostMeasure {
    fn check(self) -> Result<(), ParameterError> {
        let Self::Renyi { order } = self else { return Ok(()) };
        require(order > 1.0 && order < 1e6, "order", order, "a number above 1, below 1e6")
    }

    /// Returns the Rényi order that suits Gaussian noise at this budget: `1 + √(ln(1/δ)/ρ)`, where ρ is the
    /// zCDP cost that the budget allows. It depends only on the budget, so it can be used when future
    /// releases are unknown.
    ///
    /// # Errors
    /// Fails if δ is 0.
    pub fn from_budget(budget: PrivacyBudget) -> Result<Self, ParameterError> {
        let epsilon = budget.epsilon();
        let delta = budget.delta();
        require(delta > 0.0, "delta", delta, "a number above 0, for a filter")?;
        let ln = -delta.ln();
        let root = (ln + epsilon).sqrt() - ln.sqrt();
        Ok(Self::Renyi { order: (1.0 + ln.sqrt() / root).clamp(1.01, 999_999.0) })
    }

    fn epsilon(self, cost: f64, delta: f64) -> f64 {
        match self {
            Self::Renyi { order } => rdp::to_epsilon(cost, order, delta),
            Self::Concentrated => zcdp::epsilon(cost, delta),
        }
    }
}

/// A privacy filter: a bound on the total cost of all releases.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PrivacyFilter {
    measure: CostMeasure,
    bound: f64,
}

/// The next release would exceed the budget.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
#[error("the release would bring the cost to {cost}, above the bound {bound}")]
pub struct BoundExceeded {
    /// Total cost including the release.
    pub cost: f64,
    /// The filter's bound on the total cost.
    pub bound: f64,
}

/// Why a filter rejected a release or could not evaluate it.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum FilterError {
    /// The release would exceed the budget.
    #[error(transparent)]
    Exceeded(#[from] BoundExceeded),
    /// The cost of an event is not known in this measure.
    #[error("the cost of an event is not known: {0}")]
    Unknown(#[from] AccountingError),
    /// The filter's parameters are invalid.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
}

impl PrivacyFilter {
    /// Creates a filter whose bound is the largest total cost that converts to an (ε, δ) within `budget`.
    ///
    /// # Errors
    /// Fails if δ is 0, the order is not above 1, or the budget is too small for any release.
    pub fn new(budget: PrivacyBudget, measure: CostMeasure) -> Result<Self, ParameterError> {
        let epsilon = budget.epsilon();
        let delta = budget.delta();
        require(delta > 0.0, "delta", delta, "a number above 0, for a filter")?;
        measure.check()?;
        let (bound, _) = bisect(0.0, epsilon + 1e3, 200, |cost| measure.epsilon(cost, delta) <= epsilon);
        // Below this level only the total variation bound applies, and no real release costs so little.
        let useful = bound > 4.0 * delta * delta;
        require(useful, "epsilon", epsilon, "an ε that this order reaches at this δ")?;
        Ok(Self { measure, bound })
    }

    /// Returns the Rényi order that minimises ε for a planned ledger. It must be chosen before the run.
    ///
    /// # Errors
    /// Fails if no bound is known for an event.
    pub fn best_order(planned: &PrivacyLedger, delta: f64) -> Result<CostMeasure, AccountingError> {
        if planned.threshold_delta() > 0.0 {
            return Err(AccountingError::Threshold);
        }
        rdp::epsilon(planned, delta, 1).map(|best| CostMeasure::Renyi { order: best.order })
    }

    /// Converts a total cost in the filter's measure to ε at `delta`.
    pub fn epsilon(self, cost: f64, delta: f64) -> f64 {
        if cost <= 0.0 { 0.0 } else { self.measure.epsilon(cost, delta).max(0.0) }
    }

    /// Returns the bound on the total cost.
    pub fn bound(self) -> f64 {
        self.bound
    }

    /// Returns the total cost of `ledger` in the filter's measure.
    ///
    /// # Errors
    /// Fails if the cost of an event is not known.
    pub fn cost(self, ledger: &PrivacyLedger) -> Result<f64, AccountingError> {
        match self.measure {
            CostMeasure::Renyi { order } => rdp::divergence(ledger, order, 1),
            CostMeasure::Concentrated => zcdp::rho(ledger, 1).ok_or(AccountingError::NoDominatingPair),
        }
    }

    /// Checks that `event` can be added to `ledger` without exceeding the bound.
    ///
    /// # Errors
    /// Fails if it would exceed the bound or its cost is not known.
    pub fn admit(self, ledger: &PrivacyLedger, event: &PrivacyEvent) -> Result<(), FilterError> {
        let mut next = ledger.clone();
        if next.record(event.clone()).is_err() {
            return Err(FilterError::Unknown(AccountingError::NoDominatingPair));
        }
        let cost = self.cost(&next)?;
        if cost > self.bound { Err(BoundExceeded { cost, bound: self.bound }.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::{Adjacency, Mechanism, NoiseMultiplier, PrivacyUnit, Probability, Sampling};

    fn event(z: f64, rate: Option<f64>) -> PrivacyEvent {
        let sampling = rate
            .map_or(Sampling::Everyone, |rate| Sampling::Poisson { rate: Probability::new(rate).unwrap() });
        let mechanism = Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(z).unwrap() };
        PrivacyEvent { mechanism, sampling, count: NonZeroU64::MIN }
    }

    /// Each event is chosen adaptively from the remaining budget. The total cost must reach the bound but
    /// never exceed it.
    #[test]
    fn adaptively_chosen_events_cannot_exceed_the_bound() {
        let budget = PrivacyBudget::new(3.0, 1e-6).unwrap();
        for measure in [CostMeasure::Renyi { order: 8.0 }, CostMeasure::Concentrated] {
            let filter = PrivacyFilter::new(budget, measure).unwrap();
            let mut ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
            for step in 0..2000 {
                let left = filter.bound() - filter.cost(&ledger).unwrap();
                let next =
                    event(6.0 + f64::from(step % 7) + 0.01 / left.max(1e-3), (step % 3 == 0).then_some(0.5));
                match filter.admit(&ledger, &next) {
                    Ok(()) => ledger.record(next).unwrap(),
                    Err(FilterError::Exceeded(exceeded)) => {
                        assert!(exceeded.cost > exceeded.bound);
                        break;
                    }
                    Err(other) => panic!("{other}"),
                }
            }
            let cost = filter.cost(&ledger).unwrap();
            assert!(cost <= filter.bound() && cost > 0.8 * filter.bound(), "{cost} {filter:?}");
            let spent = filter.epsilon(cost, budget.delta());
            assert!(spent <= budget.epsilon(), "{spent}");
            assert!(rdp::epsilon(&ledger, budget.delta(), 1).unwrap().epsilon <= budget.epsilon());
        }
    }

    #[test]
    fn an_invalid_filter_is_refused() {
        let budget = PrivacyBudget::new(3.0, 1e-6).unwrap();
        for order in [1.0, 0.5, f64::NAN, f64::INFINITY] {
            assert_eq!(
                PrivacyFilter::new(budget, CostMeasure::Renyi { order }).unwrap_err().parameter,
                "order"
            );
        }
        let pure = PrivacyBudget::new(3.0, 0.0).unwrap();
        assert_eq!(PrivacyFilter::new(pure, CostMeasure::Concentrated).unwrap_err().parameter, "delta");
        // At order 2 and this δ, the conversion cannot give any ε below 13.
        let low = PrivacyBudget::new(0.1, 1e-6).unwrap();
        assert_eq!(
            PrivacyFilter::new(low, CostMeasure::Renyi { order: 2.0 }).unwrap_err().parameter,
            "epsilon"
        );
        let mut planned = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
        planned.record(event(4.0, None)).unwrap();
        let CostMeasure::Renyi { order } = PrivacyFilter::best_order(&planned, 1e-6).unwrap() else {
            panic!()
        };
        assert!(order > 10.0 && order < 40.0, "{order}");
    }
}
