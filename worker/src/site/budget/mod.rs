//! Reserves privacy budget for whole runs, so that a run either can finish or spends nothing.
//!
//! A run reserves all of its rounds before the first. Reservations and each budget's accounting rule are
//! stored in `ledger/plans.json`. The ledgers record only actual releases.
//!
//! Later runs are chosen after earlier results were seen, so a budget needs a rule that is valid under
//! adaptive composition. The rule is chosen from the first run, before anything is released. Normally it is a
//! Rényi filter at the order that suits that run (Feldman and Zrnic 2021). If the first run fits only under
//! the tightest accountant, that accountant enforces the budget. Later runs must then use the same mechanism,
//! which keeps the schedule non-adaptive.

use crate::{
    Config,
    ledger::{LedgerError, PrivacyCharge, PrivacyLedgers, describe_spent, read_json},
};
use privacy::{
    Accountant, BudgetGate, CompositionRule, PrivacyBudget, PrivacyEvent, PrivacyJournal, PrivacyLedger,
    accountants::{
        filter::{CostMeasure, PrivacyFilter},
        report,
    },
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    num::NonZeroU64,
    path::PathBuf,
};

const FILE: &str = "plans.json";
/// A run that has sent no job for this many seconds loses its reservation to other runs.
const RESERVATION_SECONDS: u64 = 24 * 3600;
/// Minimum interval in seconds between renewals of a reservation, so that most rounds need no write.
const RENEWAL_SECONDS: u64 = 3600;

/// The privacy cost of a run for this worker.
#[derive(Debug, Clone, PartialEq)]
pub struct RunCost {
    /// Cost of one round. Its only gate is the run file's own limit, if it sets one.
    pub round: PrivacyCharge,
    /// Rounds in which the worker may have to take part.
    pub rounds: u64,
    /// Whether the run trains a custom model.
    pub is_custom: bool,
}

/// A worker's ledgers with their budgets and reservations.
#[derive(Debug)]
pub struct PrivacyBudgets {
    ledgers: PrivacyLedgers,
    limits: BTreeMap<String, PrivacyBudget>,
    plans: BudgetPlans,
    file: PathBuf,
}

/// Content of `plans.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct BudgetPlans {
    /// Ledgers that were named by a run, which an earlier release allowed. Their spending counts against
    /// every custom model.
    inherited: BTreeSet<String>,
    ledgers: BTreeMap<String, LedgerPlan>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct LedgerPlan {
    /// The ledger's reset count when this plan was written. A later reset invalidates the plan.
    resets: u64,
    rule: Option<BudgetRule>,
    reservations: BTreeMap<String, Reservation>,
}

/// How an owner's budget is enforced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct BudgetRule {
    gate: BudgetGate,
    /// The only mechanism and sampling that the gate is valid for. `None` allows any.
    only: Option<PrivacyEvent>,
}

/// Privacy budget reserved for the remaining rounds of a run that the worker has admitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Reservation {
    event: PrivacyEvent,
    rounds: u64,
    /// Limits set by the run file. Later runs must not cause them to be exceeded.
    gates: Vec<BudgetGate>,
    /// Unix time of the last renewal.
    renewed: u64,
}

impl PrivacyBudgets {
    /// Opens the ledgers of a worker's state directory, whose lock the caller holds.
    ///
    /// # Errors
    /// If a file cannot be read or is damaged.
    pub fn open(config: &Config) -> Result<Self, LedgerError> {
        let ledgers = PrivacyLedgers::open(&config.state_dir)?;
        let file = ledgers.folder().join(FILE);
        let plans = read_json(&file)?.unwrap_or_else(|| {
            let configured = config.ledger_names();
            let names = ledgers.journals().map(|journal| journal.dataset().to_owned());
            BudgetPlans {
                inherited: names.filter(|name| !configured.contains(name)).collect(),
                ..BudgetPlans::default()
            }
        });
        // Earlier releases recorded no counts.
        ledgers.record_counts()?;
        Ok(Self { ledgers, limits: config.budgets.clone(), plans, file })
    }

    /// Reserves budget for all rounds of a run, unless it is already reserved. `now` is Unix time.
    ///
    /// # Errors
    /// Returns [`LedgerError::Refused`] if the run exceeds the budget. The message gives the amount spent and
    /// how many rounds would fit.
    pub fn reserve(&mut self, cost: &RunCost, now: u64) -> Result<(), LedgerError> {
        let PrivacyCharge { dataset, run, event, gates, .. } = &cost.round;
        let is_reserved =
            self.plans.ledgers.get(dataset).is_some_and(|plan| plan.reservations.contains_key(run));
        if cost.is_custom && !is_reserved {
            for from in self.plans.inherited.iter().filter(|from| *from != dataset) {
                self.ledgers.carry_over(from, dataset)?;
            }
        }
        // Reject a run whose privacy unit or adjacency differs from the ledger's.
        self.ledgers.admit(&PrivacyCharge { gates: Vec::new(), ..cost.round.clone() })?;
        let empty = PrivacyJournal::open(dataset, cost.round.unit, cost.round.adjacency);
        let journal = self.ledgers.journal(dataset).unwrap_or(&empty);
        let budget = self.limits.get(dataset).copied();
        let mut plan = self.current_plan(journal, budget, now);
        let wanted =
            Reservation { event: event.clone(), rounds: cost.rounds, gates: gates.clone(), renewed: now };
        match plan.reservations.remove(run) {
            Some(held) if Reservation { renewed: now, ..held.clone() } == wanted => {
                if now.saturating_sub(held.renewed) < RENEWAL_SECONDS {
                    return Ok(());
                }
            }
            _ => {
                let whole = wanted.remaining(journal, run).unwrap_or_else(|| event.clone());
                plan.reservations.retain(|run, held| held.remaining(journal, run).is_some());
                if journal.ledger().events().is_empty() && plan.reservations.is_empty() {
                    plan.rule = None;
                }
                if let (None, Some(budget)) = (&plan.rule, budget) {
                    plan.rule = Some(BudgetRule::choose(budget, journal.ledger(), &whole)?);
                }
                plan.check(journal, &wanted, &whole).map_err(LedgerError::Refused)?;
            }
        }
        plan.reservations.insert(run.clone(), wanted);
        let mut plans = self.plans.clone();
        plans.ledgers.insert(dataset.clone(), plan);
        self.save(plans)
    }

    /// Checks that one more round of a reserved run fits the budget. A round that is repeated with new noise
    /// is not covered by the reservation.
    ///
    /// # Errors
    /// Returns [`LedgerError::Refused`] if the round does not fit.
    pub fn admit_round(&self, round: &PrivacyCharge) -> Result<(), LedgerError> {
        self.ledgers.admit(&self.with_budget(round))
    }

    /// Durably charges a round, unless the release with this digest was already charged. Returns the ledger's
    /// ε at `delta`.
    ///
    /// # Errors
    /// Fails if the budget is insufficient or the ledger cannot be written. The upload must then not be sent.
    pub fn charge(&mut self, cost: &RunCost, digest: &str, delta: f64, now: u64) -> Result<f64, LedgerError> {
        let round = &cost.round;
        if !self.ledgers.is_charged(round, digest) {
            // A pending upload can survive a restart that changed the budget, so check the reservation again.
            self.reserve(cost, now)?;
            self.ledgers.charge(&self.with_budget(round), digest)?;
        }
        Ok(self.epsilon(&round.dataset, delta))
    }

    /// Returns a ledger's ε at `delta`.
    pub(crate) fn epsilon(&self, ledger: &str, delta: f64) -> f64 {
        self.ledgers
            .journal(ledger)
            .map_or(0.0, |journal| report::epsilon(journal.ledger(), delta, 1).epsilon)
    }

    /// Frees a run's unspent reservation.
    ///
    /// # Errors
    /// Fails if the change cannot be written. The reservation then expires later.
    pub fn release(&mut self, run: &str) -> Result<(), LedgerError> {
        let mut plans = self.plans.clone();
        for plan in plans.ledgers.values_mut() {
            plan.reservations.remove(run);
        }
        if plans == self.plans { Ok(()) } else { self.save(plans) }
    }

    /// Returns a ledger's stored plan, without the parts invalidated by a reset, a new budget or expiry.
    fn current_plan(&self, journal: &PrivacyJournal, budget: Option<PrivacyBudget>, now: u64) -> LedgerPlan {
        let resets = journal.resets();
        let stored = self.plans.ledgers.get(journal.dataset());
        let is_valid = |plan: &&LedgerPlan| {
            plan.resets == resets && plan.rule.as_ref().map(|rule| rule.gate.budget) == budget
        };
        let mut plan =
            stored.filter(is_valid).cloned().unwrap_or(LedgerPlan { resets, ..LedgerPlan::default() });
        plan.reservations.retain(|_, held| now.saturating_sub(held.renewed) < RESERVATION_SECONDS);
        plan
    }

    fn with_budget(&self, round: &PrivacyCharge) -> PrivacyCharge {
        let rule = self.plans.ledgers.get(&round.dataset).and_then(|plan| plan.rule.as_ref());
        let mut payment = round.clone();
        payment.gates.extend(rule.map(|rule| rule.gate));
        payment
    }

    fn save(&mut self, plans: BudgetPlans) -> Result<(), LedgerError> {
        let write = || {
            let folder = self.ledgers.folder();
            std::fs::create_dir_all(folder)?;
            folder.parent().map_or(Ok(()), files::sync_folder)?;
            let text = serde_json::to_vec(&plans)?;
            files::replace_file(&self.file, files::SHARED, |out| out.write_all(&text))
        };
        write().map_err(|error| LedgerError::Io { path: self.file.clone(), error })?;
        self.plans = plans;
        Ok(())
    }
}

impl Reservation {
    /// Returns the cost of the run's uncharged rounds, or `None` if there are none.
    fn remaining(&self, journal: &PrivacyJournal, run: &str) -> Option<PrivacyEvent> {
        let rounds = NonZeroU64::new(self.rounds.saturating_sub(journal.rounds(run)))?;
        Some(PrivacyEvent { count: self.event.count.saturating_mul(rounds), ..self.event.clone() })
    }
}

impl LedgerPlan {
    /// Checks that `whole`, the cost of the run `wanted`, fits on top of past spending and other runs'
    /// reservations.
    fn check(
        &self,
        journal: &PrivacyJournal,
        wanted: &Reservation,
        whole: &PrivacyEvent,
    ) -> Result<(), String> {
        let spent =
            |gate: &BudgetGate| describe_spent(journal.dataset(), journal.ledger(), gate.budget.delta());
        if let Some(BudgetRule { gate, only: Some(only) }) = &self.rule
            && (&only.mechanism, only.sampling) != (&whole.mechanism, whole.sampling)
        {
            return Err(format!(
                "{}, and its first run was planned to use nearly all of the budget of {}; only a run with the same \
                 noise multiplier and sampling can use the rest",
                spent(gate),
                gate.budget.epsilon()
            ));
        }
        let mut ledger = journal.ledger().clone();
        for event in self.reservations.iter().filter_map(|(run, held)| held.remaining(journal, run)) {
            ledger.record(event).map_err(|error| error.to_string())?;
        }
        let owner = self.rule.iter().map(|rule| (&rule.gate, "set by the site's owner".to_owned()));
        let own = wanted.gates.iter().map(|gate| (gate, "the run's `privacy.epsilon`".to_owned()));
        let others = self.reservations.iter().flat_map(|(run, held)| {
            held.gates.iter().map(move |gate| (gate, format!("`privacy.epsilon` of the run {run}")))
        });
        let Some((gate, whose)) =
            owner.chain(own).chain(others).find(|(gate, _)| gate.would_exceed(&ledger, whole))
        else {
            return Ok(());
        };
        // The gate counts applications of the mechanism, and a DP-SGD round has one per step.
        let fit = gate.rounds(&ledger, &wanted.event).unwrap_or(0) / wanted.event.count;
        ledger.record(whole.clone()).map_err(|error| error.to_string())?;
        let reserved = if self.reservations.is_empty() {
            String::new()
        } else {
            format!(
                " and those reserved for {}",
                self.reservations.keys().cloned().collect::<Vec<_>>().join(", ")
            )
        };
        let method =
            if matches!(gate.rule, CompositionRule::Filter { .. }) { " under a Rényi filter" } else { "" };
        let is_own_limit =
            wanted.gates.contains(gate) && self.rule.as_ref().is_none_or(|rule| rule.gate != *gate);
        let advice = match fit {
            _ if is_own_limit => {
                "`privacy.epsilon` limits the whole ledger, so give a further run a `privacy.noise_multiplier` instead"
                    .to_owned()
            }
            0 => "not one round fits at this noise, so ask for more noise or a larger budget".to_owned(),
            fit => format!("{fit} of its {} rounds would fit at this noise", wanted.rounds),
        };
        Err(format!(
            "{}; all rounds of this run{reserved} would need ε = {:.6}{method}, above the budget of {} ({whose}); {advice}",
            spent(gate),
            gate.epsilon(&ledger).epsilon,
            gate.budget.epsilon(),
        ))
    }
}

impl BudgetRule {
    /// Chooses the rule for a ledger that has none. `whole` is the total cost of the requesting run.
    fn choose(
        budget: PrivacyBudget,
        ledger: &PrivacyLedger,
        whole: &PrivacyEvent,
    ) -> Result<Self, LedgerError> {
        let filter = |measure| Self {
            gate: BudgetGate { budget, rule: CompositionRule::Filter { measure } },
            only: None,
        };
        let fallback =
            CostMeasure::from_budget(budget).map_err(|error| LedgerError::Refused(error.to_string()))?;
        let empty = PrivacyLedger::new(ledger.unit(), ledger.adjacency());
        // Use the first release, which was chosen before any result was seen. The requesting run may be
        // adaptive.
        if let Some(first) = ledger.events().first() {
            return Ok(filter(order_for_whole_budget(budget, &empty, first).unwrap_or(fallback)));
        }
        let orders = [order_for_whole_budget(budget, &empty, whole), best_order(budget, &empty, whole)];
        let fitting =
            orders.into_iter().flatten().map(filter).find(|rule| !rule.gate.would_exceed(ledger, whole));
        let tightest = BudgetGate { budget, rule: CompositionRule::Schedule { accountant: None } };
        Ok(fitting.unwrap_or(Self { gate: tightest, only: Some(whole.clone()) }))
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
    let mut planned = empty.clone();
    planned.record(event.clone()).ok()?;
    PrivacyFilter::best_order(&planned, budget.delta()).ok()
}

#[cfg(test)]
mod tests;
