//! Enforcement of the privacy budget. The gate is checked when a run is submitted and again before every
//! release.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::{
    Accountant, EpsilonReport, LedgerError, PrivacyBudget, PrivacyEvent, PrivacyLedger,
    accountants::{
        calibrate::{self, CalibrationError},
        filter::{CostMeasure, FilterError, PrivacyFilter},
        report,
    },
    parameters::CompactNumber,
};

/// How the costs of releases are composed when the budget is checked.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum CompositionRule {
    /// Composition for a schedule of events that was fixed before the run.
    Schedule {
        /// The accountant to use. By default, the one that gives the smallest ε.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        accountant: Option<Accountant>,
    },
    /// A privacy filter, which remains valid if events are chosen adaptively from earlier releases.
    Filter {
        /// The cost measure that the filter sums. It must not change during a run.
        measure: CostMeasure,
    },
}

/// A privacy budget and the composition rule that enforces it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BudgetGate {
    /// Budget that must not be exceeded.
    pub budget: PrivacyBudget,
    /// How the costs of releases are composed.
    pub rule: CompositionRule,
}

/// Why a release is not allowed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum GateError {
    /// The budget would be exceeded.
    #[error(
        "the release would bring ε to {} at δ = {:e}, above the budget of {} (by the accountant `{}`)",
        CompactNumber(.after.epsilon), .budget.delta(), CompactNumber(.budget.epsilon()), .after.accountant.name()
    )]
    Exceeded {
        /// The ε that the release would bring the ledger to.
        after: EpsilonReport,
        /// The budget that would be exceeded.
        budget: PrivacyBudget,
    },
    /// The privacy filter rejected the release.
    #[error("{error}, which ε = {} at δ = {:e} allows", CompactNumber(.budget.epsilon()), .budget.delta())]
    Filtered {
        /// Error of the filter.
        error: FilterError,
        /// The budget that the filter enforces.
        budget: PrivacyBudget,
    },
    /// The ledger does not support the event.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
}

impl BudgetGate {
    /// Returns the ledger's ε under this gate's rule. It is infinite if the accountant cannot give a bound.
    pub fn epsilon(&self, ledger: &PrivacyLedger) -> EpsilonReport {
        let delta = self.budget.delta();
        match self.rule {
            CompositionRule::Schedule { accountant: None } => report::epsilon(ledger, delta, 1),
            CompositionRule::Schedule { accountant: Some(accountant) } => {
                let epsilon = accountant.epsilon(ledger, delta, 1).unwrap_or(f64::INFINITY);
                EpsilonReport { epsilon, accountant }
            }
            CompositionRule::Filter { measure } => {
                let epsilon = PrivacyFilter::new(self.budget, measure)
                    .ok()
                    .filter(|_| ledger.threshold_delta() < delta)
                    .and_then(|filter| {
                        Some(filter.epsilon(filter.cost(ledger).ok()?, delta - ledger.threshold_delta()))
                    });
                EpsilonReport { epsilon: epsilon.unwrap_or(f64::INFINITY), accountant: Accountant::Rdp }
            }
        }
    }

    /// Checks that `event` fits the budget, and returns the ε after it.
    ///
    /// # Errors
    /// Fails if the ledger does not support the event or the budget would be exceeded.
    pub fn admit(&self, ledger: &PrivacyLedger, event: &PrivacyEvent) -> Result<EpsilonReport, GateError> {
        let mut next = ledger.clone();
        next.record(event.clone())?;
        let budget = self.budget;
        let after = self.epsilon(&next);
        if let CompositionRule::Filter { measure } = self.rule {
            let filter = PrivacyFilter::new(budget, measure).map_err(FilterError::Parameter);
            filter
                .and_then(|filter| filter.admit(ledger, event))
                .map_err(|error| GateError::Filtered { error, budget })?;
            return Ok(after);
        }
        // Written this way round so that a NaN ε is rejected.
        if after.epsilon <= budget.epsilon() { Ok(after) } else { Err(GateError::Exceeded { after, budget }) }
    }

    /// Returns whether the gate would reject `event`.
    pub fn would_exceed(&self, ledger: &PrivacyLedger, event: &PrivacyEvent) -> bool {
        self.admit(ledger, event).is_err()
    }

    /// Returns how many more times `event` fits the budget, which may be 0.
    ///
    /// # Errors
    /// Fails if the ledger does not support the event.
    pub fn rounds(&self, ledger: &PrivacyLedger, event: &PrivacyEvent) -> Result<u64, GateError> {
        if let CompositionRule::Schedule { accountant } = self.rule {
            return match calibrate::rounds(ledger, event, self.budget, accountant) {
                Ok(rounds) => Ok(rounds.get()),
                Err(CalibrationError::Ledger(error)) => Err(error.into()),
                Err(_) => Ok(0),
            };
        }
        let fits = |n: u64| {
            NonZeroU64::new(n)
                .is_some_and(|count| self.admit(ledger, &PrivacyEvent { count, ..event.clone() }).is_ok())
        };
        ledger.clone().record(event.clone())?;
        if !fits(1) {
            return Ok(0);
        }
        let doublings = (1..53).take_while(|power| fits(1 << power)).count();
        let mut low = 1_u64 << doublings;
        let mut high = 2_u64 << doublings;
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            if fits(middle) { low = middle } else { high = middle }
        }
        Ok(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Adjacency, Mechanism, NoiseMultiplier, PrivacyUnit, Probability, Sampling};

    fn round() -> PrivacyEvent {
        PrivacyEvent {
            mechanism: Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(1.0).unwrap() },
            sampling: Sampling::Poisson { rate: Probability::new(0.01).unwrap() },
            count: NonZeroU64::MIN,
        }
    }

    fn gates() -> Vec<BudgetGate> {
        let budget = PrivacyBudget::new(2.0, 1e-5).unwrap();
        let mut planned = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
        planned.record(PrivacyEvent { count: NonZeroU64::new(1500).unwrap(), ..round() }).unwrap();
        let measure = PrivacyFilter::best_order(&planned, 1e-5).unwrap();
        let rules = [
            CompositionRule::Schedule { accountant: None },
            CompositionRule::Schedule { accountant: Some(Accountant::Rdp) },
            CompositionRule::Filter { measure },
        ];
        rules.map(|rule| BudgetGate { budget, rule }).to_vec()
    }

    #[test]
    fn releases_are_admitted_only_within_the_budget() {
        let mut most = Vec::new();
        for gate in gates() {
            let mut ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
            let rounds = gate.rounds(&ledger, &round()).unwrap();
            most.push(rounds);
            let whole = PrivacyEvent { count: NonZeroU64::new(rounds).unwrap(), ..round() };
            let after = gate.admit(&ledger, &whole).unwrap();
            assert!(after.epsilon <= 2.0 && after.epsilon > 1.95, "{gate:?} {after:?}");
            ledger.record(whole).unwrap();
            assert!(gate.would_exceed(&ledger, &round()), "{gate:?}");
            assert_eq!(gate.rounds(&ledger, &round()), Ok(0));
            let message = gate.admit(&ledger, &round()).unwrap_err().to_string();
            assert!(message.contains("above") && message.contains("1e-5"), "{message}");
        }
        // The filter allows fewer rounds, because it uses a single order and is valid under adaptive choice.
        assert!(most[0] > most[1] && most[1] >= most[2] && most[2] > 100, "{most:?}");
    }

    #[test]
    fn calibrated_noise_passes_the_gate_of_its_own_budget() {
        for epsilon in [2.0, 2.5] {
            let budget = PrivacyBudget::new(epsilon, 1e-5).unwrap();
            let sampling = Sampling::Poisson { rate: Probability::new(0.25).unwrap() };
            let count = NonZeroU64::new(2).unwrap();
            let (unit, adjacency) = (PrivacyUnit::Record, Adjacency::ZeroOut);
            let noise_multiplier =
                calibrate::GaussianRun { unit, adjacency, sampling, rounds: count }.noise(budget).unwrap();
            let event = PrivacyEvent { mechanism: Mechanism::Gaussian { noise_multiplier }, sampling, count };
            let gate = BudgetGate { budget, rule: CompositionRule::Schedule { accountant: None } };
            let after = gate.admit(&PrivacyLedger::new(unit, adjacency), &event).unwrap();
            assert!(after.epsilon > 0.9999 * epsilon, "{after:?}");
        }
    }

    #[test]
    fn an_accountant_without_a_bound_admits_nothing() {
        let gate = BudgetGate {
            budget: PrivacyBudget::new(1e6, 1e-5).unwrap(),
            rule: CompositionRule::Schedule { accountant: Some(Accountant::Pure) },
        };
        let ledger = PrivacyLedger::new(PrivacyUnit::Client, Adjacency::ZeroOut);
        assert!(gate.would_exceed(&ledger, &round()));
        assert_eq!(gate.rounds(&ledger, &round()), Ok(0));
    }

    #[test]
    fn gates_survive_a_round_trip() {
        for gate in gates() {
            let text = serde_json::to_string(&gate).unwrap();
            assert_eq!(serde_json::from_str::<BudgetGate>(&text).unwrap(), gate);
        }
        let bad = r#"{"budget":{"epsilon":2,"delta":1e-5},"rule":{"kind":"filter","measure":{"kind":"renyi","order":0.5}}}"#;
        assert!(serde_json::from_str::<BudgetGate>(bad).unwrap_err().to_string().contains("order"));
    }
}
