//! Whether a run fits a data set's budget, asked before its first round: on top of what the ledger holds,
//! and of what the runs that are under way have still to release.

use super::PrivateAggregator;
use privacy::{Event, Gate, GateError, Journal, Ledger, LedgerError};
use std::{fmt, num::NonZeroU64};

/// A run under way.
#[derive(Debug, Clone, Copy)]
pub struct Active<'a> {
    /// Id by which the ledger knows it.
    pub run: &'a str,
    /// Aggregator that keeps its promise.
    pub aggregator: &'a PrivateAggregator,
    /// Rounds that it has in all.
    pub rounds: u64,
}

/// Why a run is not admitted to a data set.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    /// A release of another run does not fit into the ledger.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// A budget has no room for all rounds.
    #[error(transparent)]
    OverBudget(Box<OverBudget>),
}

/// A budget that a run would exceed, and who has used it up.
#[derive(Debug, Clone, PartialEq)]
pub struct OverBudget {
    /// Run under way whose budget it is; `None`: the refused run's own.
    pub owner: Option<String>,
    /// Answer of the budget's gate.
    pub error: GateError,
    /// Rounds that would fit.
    pub room: Room,
    /// Data set that the ledger belongs to.
    pub dataset: String,
    /// ε that the ledger holds.
    pub spent: f64,
    /// Runs under way, with the rounds that each has still to release.
    pub reserved: Vec<(String, NonZeroU64)>,
}

impl std::error::Error for OverBudget {}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { owner, error, room, dataset, spent, reserved } = self;
        if let Some(run) = owner {
            write!(f, "the budget of run `{run}`: ")?;
        }
        write!(f, "{error}; {room} (the ledger of `{dataset}` holds ε = {spent:.4} already")?;
        for (at, (run, rest)) in reserved.iter().enumerate() {
            let before = if at == 0 { "; still to be released by runs under way: " } else { ", " };
            write!(f, "{before}`{run}` ({rest} rounds)")?;
        }
        write!(f, ")")?;
        if owner.is_none() && (*spent > 0.0 || !reserved.is_empty()) {
            f.write_str(
                "; `privacy.epsilon` limits the whole ledger, so give a further run a `privacy.noise_multiplier` instead \
                 (`starling privacy noise` computes one)",
            )?;
        }
        Ok(())
    }
}

/// Rounds of a run that fit the budgets, where fewer than all do.
#[derive(Debug, Clone, PartialEq)]
pub enum Room {
    /// All rounds are paid for at once, so that there is no smaller number to try.
    AllOrNone,
    /// The largest number that fits.
    Rounds(u64),
    /// The number is not known, because a gate gives no answer.
    Unknown(GateError),
}

impl fmt::Display for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AllOrNone => f.write_str("this mechanism pays for all its rounds before the first"),
            Self::Rounds(0) => f.write_str("not even one round fits"),
            Self::Rounds(most) => write!(f, "at most {most} rounds fit"),
            Self::Unknown(error) => write!(f, "{error}"),
        }
    }
}

impl Active<'_> {
    /// Rounds that are not paid for yet.
    fn rest(self, journal: &Journal) -> Option<NonZeroU64> {
        NonZeroU64::new(self.rounds.saturating_sub(journal.rounds(self.run)))
    }
}

impl PrivateAggregator {
    /// Whether a whole run fits on top of what the data set's ledger holds and of what others have still to
    /// release, within its own budget and within theirs.
    ///
    /// # Errors
    /// With the largest number of rounds that fits, and who holds the rest.
    pub fn admit(&self, journal: &Journal, rounds: u64, active: &[Active<'_>]) -> Result<(), AdmissionError> {
        let Some((event, each)) = self.whole(rounds) else { return Ok(()) };
        let mut ledger = journal.ledger().clone();
        let mut reserved = Vec::new();
        for run in active {
            let Some((rest, each)) = run.rest(journal).zip(run.aggregator.plan().each_round.as_ref()) else {
                continue;
            };
            let event = Event { count: each.count.saturating_mul(rest), ..each.clone() };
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

    /// The ε that a whole run adds to what a ledger holds; `None`: it cannot be told.
    pub fn adds(&self, journal: &Journal, rounds: u64) -> Option<f64> {
        let (event, _) = self.whole(rounds)?;
        let epsilon = |ledger: &Ledger| match &self.plan().gate {
            Some(gate) => gate.epsilon(ledger).epsilon,
            None => privacy::accountants::report::epsilon(ledger, self.spec().delta(), 1).epsilon,
        };
        let mut ledger = journal.ledger().clone();
        let before = epsilon(&ledger);
        ledger.record(event).ok()?;
        Some(epsilon(&ledger) - before).filter(|epsilon| epsilon.is_finite())
    }

    /// Cost of all rounds of a run together, and of one, unless all are paid for at once.
    fn whole(&self, rounds: u64) -> Option<(Event, Option<&Event>)> {
        if let Some(before) = &self.plan().before {
            return Some((before.clone(), None));
        }
        let each = self.plan().each_round.as_ref()?;
        let count = each.count.saturating_mul(NonZeroU64::new(rounds).unwrap_or(NonZeroU64::MIN));
        Some((Event { count, ..each.clone() }, Some(each)))
    }
}

/// ε of a ledger at a gate's δ, as `starling privacy ledger show` computes it.
fn shown_epsilon(journal: &Journal, gate: &Gate) -> f64 {
    privacy::accountants::report::epsilon(journal.ledger(), gate.budget.delta(), 1).epsilon
}

fn room<'a>(mut gates: impl Iterator<Item = &'a Gate>, ledger: &Ledger, each: Option<&Event>) -> Room {
    let Some(each) = each else { return Room::AllOrNone };
    // A gate counts single applications, of which a round of DP-SGD has one for each step.
    let most = gates.try_fold(u64::MAX, |most, gate| Ok(most.min(gate.rounds(ledger, each)? / each.count)));
    most.map_or_else(Room::Unknown, Room::Rounds)
}

#[cfg(test)]
mod tests;
