//! A standing privacy budget, which all runs on one data set share. Sites and the coordinator use the same rules.
//!
//! Later runs are chosen after earlier results were seen, so the rule must be valid under adaptive composition. It depends
//! only on the budget and on the first run, never on which rule would have been cheapest. Normally it is a Gaussian-DP
//! filter.
//!
//! The moment at which a run stops is adaptive too. The filter therefore charges a run's whole schedule at its first
//! release. Unused steps stay available to later runs with the same mechanism and sampling, and steps beyond a schedule
//! form a new one. Gaussian noise without sampling composes exactly, so it is charged release by release.

mod advice;
mod gate_rule;
mod gaussian_filter;

pub use advice::round_up;
pub(crate) use gaussian_filter::spare_mu;

use crate::{
    LedgerError, Mechanism, PrivacyBudget, PrivacyEvent, PrivacyLedger, PrivacyUnit, accountants::gaussian,
};
use gate_rule::GateRule;
use gaussian_filter::GaussianFilter;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

/// What a budget needs besides the ledger. Store it before each release, also without a budget, and discard it at a reset.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BudgetState {
    /// The rule, unless it is the Gaussian filter.
    rule: Option<GateRule>,
    /// The schedules that were started, in order. `None` if runs were charged before schedules were recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    schedules: Option<Vec<PrivacyEvent>>,
}

impl BudgetState {
    /// Returns the budget for which a rule was stored, if any.
    pub fn budget_of_rule(&self) -> Option<PrivacyBudget> {
        self.rule.as_ref().map(|rule| rule.gate.budget)
    }
}

/// How much of a budget is used.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BudgetStatus {
    /// The budget's ε.
    pub epsilon: f64,
    /// The budget's δ, at which all figures are given.
    pub delta: f64,
    /// `gaussian_filter`, `renyi_filter` or `single_mechanism`.
    pub rule: String,
    /// The ε that the rule has charged, or `None` if it is not finite.
    pub charged: Option<f64>,
    /// The largest `run_epsilon` of one further run without sampling, rounded down. Reservations are not subtracted.
    pub remaining: f64,
}

/// A ledger under its budget, to which planned releases can be added.
#[derive(Debug, Clone)]
pub struct BudgetAccount {
    budget: Option<PrivacyBudget>,
    ledger: PrivacyLedger,
    state: BudgetState,
    /// The number of events in `ledger` that were released. The others are planned.
    released: usize,
}

/// Why a budget does not cover a run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BudgetRefusal(String);

impl BudgetAccount {
    /// Combines a ledger with its stored state.
    pub fn new(budget: Option<PrivacyBudget>, ledger: &PrivacyLedger, mut state: BudgetState) -> Self {
        // At record level, only the owner's single releases have discrete noise.
        let is_from_owner = |event: &PrivacyEvent| {
            ledger.unit() == PrivacyUnit::Record
                && matches!(event.mechanism, Mechanism::DiscreteGaussian { .. })
        };
        if ledger.events().iter().all(is_from_owner) {
            state = BudgetState { rule: None, schedules: Some(Vec::new()) };
        }
        state.rule.take_if(|rule| Some(rule.gate.budget) != budget);
        let mut account = Self { budget, ledger: ledger.clone(), state, released: ledger.events().len() };
        account.settle();
        account
    }

    /// Adds the remaining releases of one run. Add the runs that have started before those that have not.
    ///
    /// # Errors
    /// Fails if the ledger does not support the event.
    pub fn add(&mut self, remaining: PrivacyEvent) -> Result<(), LedgerError> {
        self.ledger.record(remaining)?;
        self.settle();
        Ok(())
    }

    /// Returns the state to store before the next release of a run that has `rounds` repetitions of `round` left.
    ///
    /// # Errors
    /// Returns [`Self::refusal`] if they do not fit.
    pub fn start(
        mut self,
        round: &PrivacyEvent,
        rounds: u64,
        source: &str,
    ) -> Result<BudgetState, BudgetRefusal> {
        if let Some(reason) = self.refusal(round, rounds, source) {
            return Err(BudgetRefusal(reason));
        }
        if let Some(rest) = round.repeated(rounds) {
            self.add(rest).map_err(|error| BudgetRefusal(error.to_string()))?;
        }
        Ok(self.state)
    }

    /// Returns the state without checking the budget, for runs whose releases have already happened.
    pub fn into_state(self) -> BudgetState {
        self.state
    }

    /// Returns the ledger with the added releases.
    pub fn ledger(&self) -> &PrivacyLedger {
        &self.ledger
    }

    /// Returns the ε that the rule charges at the budget's δ, or `None` without a budget.
    pub fn charged(&self) -> Option<f64> {
        let filter = GaussianFilter::new(self.budget?);
        if self.ledger.events().is_empty() {
            return Some(0.0);
        }
        Some(match &self.state.rule {
            Some(rule) => rule.gate.epsilon(&self.ledger).epsilon,
            None => filter.epsilon(self.total_share(filter)),
        })
    }

    /// Returns whether the ledger and the added releases are within the budget.
    pub fn fits(&self) -> bool {
        let within = |(charged, budget): (f64, PrivacyBudget)| charged <= budget.epsilon();
        !self.breaks_single_mechanism()
            && !self.lacks_threshold_delta()
            && self.charged().zip(self.budget).is_none_or(within)
    }

    /// Returns how much of the budget is used, or `None` without a budget.
    pub fn status(&self) -> Option<BudgetStatus> {
        let budget = self.budget?;
        let rule = match &self.state.rule {
            None => "gaussian_filter",
            Some(GateRule { only: None, .. }) => "renyi_filter",
            Some(GateRule { only: Some(first), .. }) if self.is_exact(first) => "gaussian_filter",
            Some(_) => "single_mechanism",
        };
        Some(BudgetStatus {
            epsilon: budget.epsilon(),
            delta: budget.delta(),
            rule: rule.to_owned(),
            charged: self.charged().filter(|charged| charged.is_finite()),
            remaining: self.remaining().unwrap_or(0.0),
        })
    }

    /// Only the Gaussian filter sets a part of δ aside in advance, which a threshold needs under adaptive composition.
    fn lacks_threshold_delta(&self) -> bool {
        self.state.rule.is_some()
            && self.ledger.events()[self.released..].iter().any(|it| it.mechanism.threshold_delta() > 0.0)
    }

    fn breaks_single_mechanism(&self) -> bool {
        let Some(GateRule { only: Some(only), .. }) = &self.state.rule else { return false };
        let checked = self.state.schedules.as_deref().unwrap_or(&self.ledger.events()[self.released..]);
        // Among Gaussian releases without sampling, the exact accountant is itself a filter, and needs no δ for tails.
        let has_no_tails =
            self.is_exact(only) && self.ledger.events().iter().all(|event| self.is_exact(event));
        !has_no_tails && checked.iter().any(|event| !is_same_kind(event, only))
    }

    /// Returns whether an event is Gaussian noise without sampling, which composes exactly.
    fn is_exact(&self, event: &PrivacyEvent) -> bool {
        single_event(&self.ledger, event).is_some_and(|alone| gaussian::mu(&alone, 1).is_some())
    }

    /// Gives every event a schedule, and chooses the rule once there is a first event.
    fn settle(&mut self) {
        if let Some(schedules) = &mut self.state.schedules {
            cover(schedules, &self.ledger);
        }
        let (Some(budget), None) = (self.budget, &self.state.rule) else { return };
        let empty = PrivacyLedger::new(self.ledger.unit(), self.ledger.adjacency());
        self.state.rule = match &self.state.schedules {
            None => {
                self.ledger.events().first().map(|first| GateRule::for_first_release(budget, &empty, first))
            }
            Some(schedules) => schedules
                .first()
                .filter(|first| !suits_gaussian_filter(budget, &empty, first))
                .map(|first| GateRule::for_first_run(budget, &empty, first)),
        };
    }

    fn total_share(&self, filter: GaussianFilter) -> f64 {
        let share_if = |event: &PrivacyEvent, is_exact: bool| match single_event(&self.ledger, event) {
            Some(alone) if gaussian::mu(&alone, 1).is_some() == is_exact => filter.share(&alone),
            Some(_) => 0.0,
            None => f64::INFINITY,
        };
        let exact = self.ledger.merged().into_iter().map(|(event, count)| {
            count * share_if(&PrivacyEvent { count: NonZeroU64::MIN, ..event.clone() }, true)
        });
        exact.chain(self.state.schedules.iter().flatten().map(|schedule| share_if(schedule, false))).sum()
    }
}

/// Returns whether the Gaussian filter is the rule of a ledger with this first run.
fn suits_gaussian_filter(budget: PrivacyBudget, empty: &PrivacyLedger, first: &PrivacyEvent) -> bool {
    // Runs with discrete noise have only Rényi bounds, which a Rényi filter adds up without loss.
    let is_discrete_run = empty.unit() == PrivacyUnit::Client
        && !matches!(first.mechanism, Mechanism::Gaussian { .. } | Mechanism::Correlated { .. });
    let filter = GaussianFilter::new(budget);
    !is_discrete_run
        && budget.delta() > 0.0
        && single_event(empty, first).is_some_and(|run| filter.share(&run) <= 1.0)
}

/// Appends a schedule for each event of `ledger`, or part of one, that `schedules` has no steps left for.
fn cover(schedules: &mut Vec<PrivacyEvent>, ledger: &PrivacyLedger) {
    let mut unused: Vec<u64> = schedules.iter().map(|schedule| schedule.count.get()).collect();
    for event in ledger.events() {
        let mut needed = event.count.get();
        for (unused, _) in unused.iter_mut().zip(&*schedules).filter(|(_, paid)| is_same_kind(paid, event)) {
            let taken = needed.min(*unused);
            *unused -= taken;
            needed -= taken;
        }
        schedules.extend(NonZeroU64::new(needed).map(|count| PrivacyEvent { count, ..event.clone() }));
    }
}

fn is_same_kind(one: &PrivacyEvent, other: &PrivacyEvent) -> bool {
    one.mechanism == other.mechanism && one.sampling == other.sampling
}

/// Returns a ledger with the guarantee of `like` that holds only `event`.
fn single_event(like: &PrivacyLedger, event: &PrivacyEvent) -> Option<PrivacyLedger> {
    let mut ledger = PrivacyLedger::new(like.unit(), like.adjacency());
    ledger.record(event.clone()).ok().map(|()| ledger)
}

#[cfg(test)]
mod tests;
