//! Checks before its first round whether a run fits a dataset's privacy budget. The check includes what the
//! ledger has recorded and what the active runs have yet to release.

use super::PrivateAggregator;
use privacy::{
    BudgetGate, GateError, LedgerError, PrivacyEvent, PrivacyJournal, PrivacyLedger,
    budget::{BudgetAccount, round_up},
};
use std::{fmt, num::NonZeroU64};

/// Names the origin of a standing budget in a refusal.
pub(crate) const BUDGET_SOURCE: &str = "the coordinator's `[budgets]`";

/// An active private run on the same dataset.
#[derive(Debug, Clone, Copy)]
pub struct ActiveRun<'a> {
    /// The run's id in the ledger.
    pub run: &'a str,
    /// The run's privacy mechanism.
    pub aggregator: &'a PrivateAggregator,
    /// The run's total number of rounds.
    pub rounds: u64,
}

/// The reason why a run is not admitted to a dataset.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    /// The remaining releases of another run cannot be recorded in the ledger.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// The run's rounds would exceed a budget.
    #[error(transparent)]
    OverBudget(Box<OverBudget>),
}

/// A budget that a run would exceed, and how that budget is already used.
#[derive(Debug, Clone, PartialEq)]
pub struct OverBudget {
    /// The active run whose budget would be exceeded. `None` means the submitted run's budget.
    pub owner: Option<String>,
    /// The error from the budget check.
    pub error: GateError,
    /// How many rounds would fit.
    pub room: RemainingRounds,
    /// The dataset that the ledger belongs to.
    pub dataset: String,
    /// The ε that the ledger has already recorded.
    pub spent: f64,
    /// The active runs, each with its number of remaining rounds.
    pub reserved: Vec<(String, NonZeroU64)>,
}

impl std::error::Error for OverBudget {}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, &|run| format!("`{run}`"))
    }
}

impl AdmissionError {
    /// Formats the error, and calls each other run what `name` returns for its id.
    pub(crate) fn describe(&self, name: &dyn Fn(&str) -> String) -> String {
        match self {
            Self::Ledger(error) => error.to_string(),
            Self::OverBudget(over) => fmt::from_fn(|f| over.write(f, name)).to_string(),
        }
    }
}

impl OverBudget {
    fn write(&self, f: &mut fmt::Formatter<'_>, name: &dyn Fn(&str) -> String) -> fmt::Result {
        let Self { owner, error, room, dataset, spent, reserved } = self;
        if let Some(run) = owner {
            write!(f, "the budget of run {}: ", name(run))?;
        }
        let mut error = error.clone();
        if let GateError::Exceeded { after, .. } = &mut error {
            // Rounding up keeps the figure above the budget.
            after.epsilon = (after.epsilon * 1e4).ceil() / 1e4;
        }
        write!(f, "{error}; {room} (the ledger of `{dataset}` holds ε = {spent:.4} already")?;
        for (at, (run, rest)) in reserved.iter().enumerate() {
            let before = if at == 0 { "; reserved by active runs: " } else { ", " };
            let unit = if rest.get() == 1 { "round" } else { "rounds" };
            write!(f, "{before}{} ({rest} {unit})", name(run))?;
        }
        write!(f, ")")?;
        if owner.is_none() && (*spent > 0.0 || !reserved.is_empty()) {
            f.write_str(
                "; `privacy.epsilon` limits the whole ledger, so give a further run a `privacy.run_epsilon` instead",
            )?;
        }
        Ok(())
    }
}

/// How many rounds of a rejected run would fit the budgets.
#[derive(Debug, Clone, PartialEq)]
pub enum RemainingRounds {
    /// The mechanism charges for all rounds in advance, so fewer rounds would not help.
    AllOrNone,
    /// The largest number of rounds that fits.
    Rounds(u64),
    /// The number is unknown, because a budget check failed.
    Unknown(GateError),
}

impl fmt::Display for RemainingRounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AllOrNone => f.write_str("this mechanism charges the budget for all its rounds in advance"),
            Self::Rounds(0) => f.write_str("not even one round fits"),
            Self::Rounds(1) => f.write_str("at most 1 round fits"),
            Self::Rounds(most) => write!(f, "at most {most} rounds fit"),
            Self::Unknown(error) => write!(f, "{error}"),
        }
    }
}

impl ActiveRun<'_> {
    /// Returns the number of rounds that have not been charged yet.
    fn rest(self, journal: &PrivacyJournal) -> Option<NonZeroU64> {
        NonZeroU64::new(self.rounds.saturating_sub(journal.rounds(self.run)))
    }
}

impl PrivateAggregator {
    /// Checks that a whole run fits its own budget and those of the active runs, given the ledger and the
    /// active runs' remaining rounds.
    ///
    /// # Errors
    /// The error gives the largest number of rounds that fits, and the runs that have reserved the rest.
    pub fn admit(
        &self,
        journal: &PrivacyJournal,
        rounds: u64,
        active: &[ActiveRun<'_>],
    ) -> Result<(), AdmissionError> {
        let Some((event, each)) = self.total_cost(rounds) else { return Ok(()) };
        let mut ledger = journal.ledger().clone();
        self.uncharged_evaluations(journal, active).try_for_each(|event| ledger.record(event))?;
        let mut reserved = Vec::new();
        for run in active {
            let Some((rest, each)) = run.rest(journal).zip(run.aggregator.plan().each_round.as_ref()) else {
                continue;
            };
            let event = PrivacyEvent { count: each.count.saturating_mul(rest), ..each.clone() };
            ledger.record(event)?;
            reserved.push((run.run.to_owned(), rest));
        }
        let gates = || {
            let others = active.iter().map(|run| (Some(run.run), run.aggregator.plan().gate.as_ref()));
            let own = std::iter::once((None, self.plan().gate.as_ref()));
            own.chain(others).filter_map(|(owner, gate)| Some((owner, gate?)))
        };
        let refused = gates().find_map(|(owner, gate)| Some((owner, gate.admit(&ledger, &event).err()?)));
        let Some((owner, error)) = refused else { return Ok(()) };
        Err(AdmissionError::OverBudget(Box::new(OverBudget {
            owner: owner.map(str::to_owned),
            error,
            room: room(gates().map(|(_, gate)| gate), &ledger, each),
            dataset: journal.dataset().to_owned(),
            spent: gates().next().map_or(0.0, |(_, gate)| shown_epsilon(journal, gate)),
            reserved,
        })))
    }

    /// Checks that a whole run fits the budget or allowance that `source` names, together with the active runs' remaining rounds.
    /// `account` holds `journal`, and `name` returns what the error calls another run.
    pub(crate) fn admit_to_budget(
        &self,
        mut account: BudgetAccount,
        journal: &PrivacyJournal,
        rounds: u64,
        active: &[ActiveRun<'_>],
        source: &str,
        name: &dyn Fn(&str) -> String,
    ) -> Result<(), String> {
        let guarantee = |aggregator: &Self| (aggregator.spec().unit(), aggregator.spec().adjacency());
        if let Some(other) = active.iter().find(|other| guarantee(other.aggregator) != guarantee(self)) {
            return Err(format!(
                "the active run {} has another unit or adjacency, and different guarantees cannot be added up; state \
                 the same in `[privacy]`, or cancel that run",
                name(other.run)
            ));
        }
        let (Some(spent), Some((whole, each))) = (account.charged(), self.total_cost(rounds)) else {
            return Ok(());
        };
        self.uncharged_evaluations(journal, active)
            .try_for_each(|event| account.add(event))
            .map_err(|error| error.to_string())?;
        let mut active = active.to_vec();
        active.sort_by_key(|other| !journal.has_run(other.run));
        let mut used = vec![format!("the ledger of `{}` holds ε = {}", journal.dataset(), round_up(spent))];
        for other in active {
            let each = other.aggregator.plan().each_round.as_ref();
            if let Some(rest) = each.and_then(|each| each.repeated(other.rest(journal)?.get())) {
                account.add(rest).map_err(|error| error.to_string())?;
                used.push(format!("more is reserved for {}", name(other.run)));
            }
        }
        let (event, times) = each.map_or((&whole, 1), |each| (each, rounds));
        account
            .refusal(event, times, source)
            .map_or(Ok(()), |reason| Err(format!("{}; {reason}", used.join(", and "))))
    }

    /// Returns the ε that a whole run would add to the ledger, or `None` if that cannot be computed.
    pub fn added_epsilon(&self, journal: &PrivacyJournal, rounds: u64) -> Option<f64> {
        let (event, _) = self.total_cost(rounds)?;
        let epsilon = |ledger: &PrivacyLedger| match &self.plan().gate {
            Some(gate) => gate.epsilon(ledger).epsilon,
            None => privacy::accountants::report::epsilon(ledger, self.spec().delta(), 1).epsilon,
        };
        let mut ledger = journal.ledger().clone();
        let before = epsilon(&ledger);
        self.uncharged_evaluations(journal, &[])
            .chain([event])
            .try_for_each(|event| ledger.record(event))
            .ok()?;
        Some(epsilon(&ledger) - before).filter(|epsilon| epsilon.is_finite())
    }

    /// Iterates over the cost of this run's evaluations, and of those of the active runs that have not started.
    fn uncharged_evaluations(
        &self,
        journal: &PrivacyJournal,
        active: &[ActiveRun<'_>],
    ) -> impl Iterator<Item = PrivacyEvent> {
        let waiting = active.iter().filter(|other| !journal.has_run(other.run));
        waiting
            .filter_map(|other| other.aggregator.plan().evaluations().cloned())
            .chain(self.plan().evaluations().cloned())
    }

    /// Returns the cost of all training, and the cost of one round unless all rounds are charged in advance.
    fn total_cost(&self, rounds: u64) -> Option<(PrivacyEvent, Option<&PrivacyEvent>)> {
        if let (Some(before), None) = (&self.plan().before, &self.plan().each_round) {
            return Some((before.clone(), None));
        }
        let each = self.plan().each_round.as_ref()?;
        let count = each.count.saturating_mul(NonZeroU64::new(rounds).unwrap_or(NonZeroU64::MIN));
        Some((PrivacyEvent { count, ..each.clone() }, Some(each)))
    }
}

/// Returns a ledger's ε at the budget's δ, as `starling privacy ledger show` computes it.
fn shown_epsilon(journal: &PrivacyJournal, gate: &BudgetGate) -> f64 {
    privacy::accountants::report::epsilon(journal.ledger(), gate.budget.delta(), 1).epsilon
}

fn room<'a>(
    mut gates: impl Iterator<Item = &'a BudgetGate>,
    ledger: &PrivacyLedger,
    each: Option<&PrivacyEvent>,
) -> RemainingRounds {
    let Some(each) = each else { return RemainingRounds::AllOrNone };
    // The budget check counts applications of the mechanism, and a DP-SGD round has one per step.
    let most = gates.try_fold(u64::MAX, |most, gate| Ok(most.min(gate.rounds(ledger, each)? / each.count)));
    most.map_or_else(RemainingRounds::Unknown, RemainingRounds::Rounds)
}

#[cfg(test)]
mod tests;
