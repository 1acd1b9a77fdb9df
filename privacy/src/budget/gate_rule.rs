//! The budget rules other than the Gaussian filter: a Rényi filter at one order (Feldman and Zrnic 2021), and the tightest
//! accountant for a single mechanism, whose schedule cannot be adaptive.

use super::single_event;
use crate::{
    Accountant, BudgetGate, CompositionRule, PrivacyBudget, PrivacyEvent, PrivacyLedger,
    accountants::filter::{CostMeasure, PrivacyFilter},
};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

/// A budget that a [`BudgetGate`] enforces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct GateRule {
    pub(super) gate: BudgetGate,
    /// The only mechanism and sampling that the gate is valid for. `None` allows any, and Gaussian noise without sampling
    /// allows any other such noise.
    pub(super) only: Option<PrivacyEvent>,
}

impl GateRule {
    /// Chooses the rule from the whole schedule of the first run, which was fixed before any result was seen.
    pub(super) fn for_first_run(budget: PrivacyBudget, empty: &PrivacyLedger, whole: &PrivacyEvent) -> Self {
        let fitting = |measure: Option<CostMeasure>| {
            Some(Self::filter(budget, measure?)).filter(|rule| !rule.gate.would_exceed(empty, whole))
        };
        if let Some(rule) = fitting(best_order(budget, empty, whole)) {
            return fitting(order_for_whole_budget(budget, empty, whole)).unwrap_or(rule);
        }
        let gate = BudgetGate { budget, rule: CompositionRule::Schedule { accountant: None } };
        Self { gate, only: Some(whole.clone()) }
    }

    /// Chooses the rule from the first release of a ledger whose schedules are unknown.
    pub(super) fn for_first_release(
        budget: PrivacyBudget,
        empty: &PrivacyLedger,
        first: &PrivacyEvent,
    ) -> Self {
        let measure = order_for_whole_budget(budget, empty, first).or(CostMeasure::from_budget(budget).ok());
        // Only δ = 0 has no order, and no filter admits a release then.
        Self::filter(budget, measure.unwrap_or(CostMeasure::Concentrated))
    }

    fn filter(budget: PrivacyBudget, measure: CostMeasure) -> Self {
        Self { gate: BudgetGate { budget, rule: CompositionRule::Filter { measure } }, only: None }
    }
}

/// Returns the best Rényi order for a budget that is spent entirely on releases like `event`.
fn order_for_whole_budget(
    budget: PrivacyBudget,
    empty: &PrivacyLedger,
    event: &PrivacyEvent,
) -> Option<CostMeasure> {
    let step = PrivacyEvent { count: NonZeroU64::MIN, ..event.clone() };
    let gate = BudgetGate { budget, rule: CompositionRule::Schedule { accountant: Some(Accountant::Rdp) } };
    let count = NonZeroU64::new(gate.rounds(empty, &step).ok()?)?;
    best_order(budget, empty, &PrivacyEvent { count, ..step })
}

fn best_order(budget: PrivacyBudget, empty: &PrivacyLedger, event: &PrivacyEvent) -> Option<CostMeasure> {
    PrivacyFilter::best_order(&single_event(empty, event)?, budget.delta()).ok()
}
