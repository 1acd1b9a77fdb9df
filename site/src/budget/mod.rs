//! Reserves privacy budget for whole runs, so that a run either can finish or spends nothing.
//!
//! A run reserves all of its rounds before the first. Reservations and each budget's accounting rule are
//! stored in `ledger/plans.json`. The ledgers record only actual releases.
//! [`privacy::budget`] has the rules.

pub mod owner_release;
mod plan;
pub mod preview;

pub(crate) use preview::BudgetPreview;
pub use preview::LedgerStatus;
pub use preview::preview;

use crate::{
    Config,
    ledger::{LedgerError, PrivacyCharge, PrivacyLedgers, read_json},
};
use plan::{LedgerPlan, Reservation};
use platform::files;
use privacy::{PrivacyBudget, PrivacyJournal, PrivacyUnit, accountants::report, budget::BudgetAccount};
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    path::PathBuf,
};
use training::PrivacyPlan;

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

impl RunCost {
    /// Derives the cost from the run file. `round` counts from 0.
    pub fn new(config: &Config, run: &str, round: u64, spec: &RunSpec, plan: &PrivacyPlan) -> Self {
        let privacy = plan.spec();
        let round = PrivacyCharge {
            dataset: config.ledger_name(spec),
            run: run.to_owned(),
            round: round + 1,
            unit: privacy.unit(),
            adjacency: privacy.adjacency(),
            event: plan.cost().clone(),
            gates: plan.numbers().gate.into_iter().collect(),
        };
        let cap = privacy.participation().map_or(u64::MAX, |cap| cap.most.get());
        Self {
            round,
            rounds: spec.rounds.min(cap),
            is_custom: spec.external().is_some() && !spec::pretrained::is_pretrained(spec),
        }
    }

    /// Returns the cost of the same run's evaluations. They are reserved and charged like a run of their own.
    pub fn evaluations(&self, plan: &PrivacyPlan) -> Option<Self> {
        let mut event = plan.numbers().evaluations()?.clone();
        let rounds = std::mem::replace(&mut event.count, std::num::NonZeroU64::MIN).get();
        let round = PrivacyCharge { run: evaluations_name(&self.round.run), event, ..self.round.clone() };
        Some(Self { round, rounds, ..*self })
    }
}

/// Returns the name of a run's evaluations in the ledger, which is not a valid run id.
fn evaluations_name(run: &str) -> String {
    format!("{run}/evaluation")
}

/// A worker's ledgers with their budgets and reservations.
#[derive(Debug)]
pub struct PrivacyBudgets {
    ledgers: PrivacyLedgers,
    limits: BTreeMap<String, PrivacyBudget>,
    /// The person column of each data set that has one.
    person_columns: BTreeMap<String, String>,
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
    /// A copy of the owner's budgets, for commands that have only the state directory. Earlier releases wrote none.
    budgets: Option<BTreeMap<String, PrivacyBudget>>,
}

impl BudgetPlans {
    /// Returns a ledger's plan, without the parts that a reset or a new budget has invalidated.
    fn current(&self, journal: &PrivacyJournal, budget: Option<PrivacyBudget>) -> LedgerPlan {
        let resets = journal.resets();
        let mut plan = self
            .ledgers
            .get(journal.dataset())
            .filter(|plan| plan.resets == resets)
            .cloned()
            .unwrap_or_default();
        if plan.budget.or(plan.state.budget_of_rule()) != budget {
            plan.reservations.clear();
        }
        LedgerPlan { resets, budget, ..plan }
    }
}

impl PrivacyBudgets {
    /// Opens the ledgers of a worker's state directory, whose lock the caller holds.
    ///
    /// # Errors
    /// If a file cannot be read or is damaged.
    pub fn open(config: &Config) -> Result<Self, LedgerError> {
        let mut budgets = Self::load(config, PrivacyLedgers::open(&config.state_dir)?)?;
        // Earlier releases recorded no counts.
        budgets.ledgers.record_counts()?;
        if !budgets.plans.ledgers.is_empty() {
            budgets.save(budgets.plans.clone())?;
        }
        Ok(budgets)
    }

    fn load(config: &Config, ledgers: PrivacyLedgers) -> Result<Self, LedgerError> {
        let file = ledgers.folder().join(FILE);
        let plans = read_json(&file)?.unwrap_or_else(|| {
            let configured = config.ledger_names();
            let names = ledgers.journals().map(|journal| journal.dataset().to_owned());
            BudgetPlans {
                inherited: names.filter(|name| !configured.contains(name)).collect(),
                ..BudgetPlans::default()
            }
        });
        let sources = config.datasets.iter();
        let person_columns = sources
            .filter_map(|(name, source)| Some((name.clone(), source.person_column()?.to_owned())))
            .collect();
        Ok(Self { ledgers, limits: config.budgets.clone(), person_columns, plans, file })
    }

    /// Reserves budget for all rounds of a run, unless it is already reserved. `now` is Unix time.
    ///
    /// # Errors
    /// Returns [`LedgerError::Refused`] if the run exceeds the budget. The message gives the amount spent and
    /// what would fit.
    pub fn reserve(&mut self, cost: &RunCost, now: u64) -> Result<(), LedgerError> {
        let plan = self.plan_with(cost, now)?;
        self.save_plan(&cost.round.dataset, plan)
    }

    /// Reserves budget for both the rounds and the evaluations of a run, or for neither.
    pub(crate) fn reserve_run(
        &mut self,
        cost: &RunCost,
        privacy: &PrivacyPlan,
        now: u64,
    ) -> Result<(), LedgerError> {
        let plan = self.plan_with_run(cost, privacy, now)?;
        self.save_plan(&cost.round.dataset, plan)
    }

    fn plan_with_run(
        &mut self,
        cost: &RunCost,
        privacy: &PrivacyPlan,
        now: u64,
    ) -> Result<LedgerPlan, LedgerError> {
        let plan = self.plan_with(cost, now)?;
        // A survey may have been the run's only such release.
        let charged = |name: &str| self.ledgers.journal(&cost.round.dataset).map_or(0, |it| it.rounds(name));
        let unpaid = cost.evaluations(privacy).filter(|it| charged(&it.round.run) < it.rounds);
        let Some(evaluations) = unpaid else { return Ok(plan) };
        let stored = self.plans.clone();
        self.plans.ledgers.insert(cost.round.dataset.clone(), plan);
        let both = self.plan_with(&evaluations, now);
        self.plans = stored;
        both.map_err(|error| {
            LedgerError::Refused(format!(
                "the run's training fits, but its evaluations do not, so lower the run's ε: {error}"
            ))
        })
    }

    /// Returns the ledger's plan with a reservation for this run.
    fn plan_with(&mut self, cost: &RunCost, now: u64) -> Result<LedgerPlan, LedgerError> {
        let PrivacyCharge { dataset, run, event, gates, unit, .. } = &cost.round;
        if cost.is_custom && self.person_column(dataset, *unit).is_some() {
            return Err(LedgerError::Refused(format!(
                "this worker's ledger of `{dataset}` counts per person, but a custom model reads its own records and \
                 protects each one separately; use a built-in model"
            )));
        }
        let is_reserved =
            self.plans.ledgers.get(dataset).is_some_and(|plan| plan.reservations.contains_key(run));
        if cost.is_custom && !is_reserved {
            for from in self.plans.inherited.iter().filter(|from| *from != dataset) {
                self.ledgers.carry_over(from, dataset)?;
            }
        }
        let (journal, mut plan) = self.ledger_for(&cost.round)?;
        plan.reservations.retain(|_, held| now.saturating_sub(held.renewed) < RESERVATION_SECONDS);
        let wanted =
            Reservation { event: event.clone(), rounds: cost.rounds, gates: gates.clone(), renewed: now };
        match plan.reservations.get(run) {
            Some(held) if Reservation { renewed: now, ..held.clone() } == wanted => {
                if now.saturating_sub(held.renewed) < RENEWAL_SECONDS {
                    return Ok(plan);
                }
            }
            _ => {
                plan.reservations.retain(|run, held| held.rounds_left(&journal, run) > 0);
                plan.check(&journal, run, &wanted).map_err(LedgerError::Refused)?;
            }
        }
        plan.reservations.insert(run.clone(), wanted);
        Ok(plan)
    }

    /// Checks that one more round of a reserved run fits the budget. A round that is repeated with new noise
    /// is not covered by the reservation.
    ///
    /// # Errors
    /// Returns [`LedgerError::Refused`] if the round does not fit.
    pub fn admit_round(&self, round: &PrivacyCharge) -> Result<(), LedgerError> {
        self.plan_for_release(round).map(drop)
    }

    /// Returns the plan that must be durable before `round` is charged.
    fn plan_for_release(&self, round: &PrivacyCharge) -> Result<LedgerPlan, LedgerError> {
        let (journal, mut plan) = self.ledger_for(round)?;
        self.ledgers.admit(round)?;
        plan.state = plan.state_for(&journal, round).map_err(LedgerError::Refused)?;
        plan.record_person(&round.run, self.person_column(&round.dataset, round.unit));
        Ok(plan)
    }

    /// Durably charges a round, unless the release with this digest was already charged. Returns the ledger's
    /// ε at `delta`.
    ///
    /// # Errors
    /// Fails if the budget is insufficient or the ledger cannot be written. The upload must then not be sent.
    pub fn charge(&mut self, cost: &RunCost, digest: &str, delta: f64, now: u64) -> Result<f64, LedgerError> {
        self.record(cost, digest, now)?;
        let journal = self.ledgers.journal(&cost.round.dataset);
        Ok(journal.map_or(0.0, |journal| report::epsilon(journal.ledger(), delta, 1).epsilon))
    }

    /// Like [`Self::charge`], without computing ε.
    pub fn record(&mut self, cost: &RunCost, digest: &str, now: u64) -> Result<(), LedgerError> {
        let round = &cost.round;
        if self.ledgers.is_charged(round, digest) {
            return Ok(());
        }
        // A pending upload can survive a restart that changed the budget, so check the reservation again.
        self.reserve(cost, now)?;
        self.save_plan(&round.dataset, self.plan_for_release(round)?)?;
        self.ledgers.charge(round, digest)
    }

    /// Returns a ledger's total as (ε, δ). With a budget, that is the enforced total at the owner's δ.
    pub fn spent(&self, ledger: &str, run_delta: f64) -> (f64, f64) {
        let budget = self.limits.get(ledger).copied();
        let delta = budget.map_or(run_delta, PrivacyBudget::delta);
        let account =
            self.ledgers.journal(ledger).map(|journal| self.plans.current(journal, budget).account(journal));
        (account.map_or(0.0, |account| total(&account, delta)), delta)
    }

    /// Returns the ε of a ledger's budget, and the largest ε of a further run that it covers.
    pub fn remaining(&self, ledger: &str) -> Option<(f64, f64)> {
        let budget = *self.limits.get(ledger)?;
        let status = self
            .ledgers
            .journal(ledger)
            .and_then(|journal| self.plans.current(journal, Some(budget)).account(journal).status());
        Some((budget.epsilon(), status.map_or(budget.epsilon(), |status| status.remaining)))
    }

    /// Frees a run's unspent reservation.
    ///
    /// # Errors
    /// Fails if the change cannot be written. The reservation then expires later.
    pub fn release(&mut self, run: &str) -> Result<(), LedgerError> {
        let mut plans = self.plans.clone();
        for plan in plans.ledgers.values_mut() {
            plan.reservations.remove(run);
            plan.reservations.remove(&evaluations_name(run));
        }
        if plans == self.plans { Ok(()) } else { self.save(plans) }
    }

    /// Returns the column whose people a release protects. Client-level noise covers all of a site's rows anyway.
    fn person_column(&self, ledger: &str, unit: PrivacyUnit) -> Option<&str> {
        self.person_columns.get(ledger).map(String::as_str).filter(|_| unit == PrivacyUnit::Record)
    }

    /// Returns the journal and the plan that `round` is charged to. Fails if their charges protect something else.
    fn ledger_for(&self, round: &PrivacyCharge) -> Result<(PrivacyJournal, LedgerPlan), LedgerError> {
        if self.limits.contains_key(&round.dataset)
            && let Some(loss) = super::ledger_loss::check(&self.ledgers, &round.dataset)?
        {
            return Err(LedgerError::Refused(loss));
        }
        let journal = self.ledgers.journal_for(round)?;
        let plan = self.plans.current(&journal, self.limits.get(&round.dataset).copied());
        plan.check_person(&journal, self.person_column(&round.dataset, round.unit))
            .map_err(LedgerError::Refused)?;
        Ok((journal, plan))
    }

    fn save_plan(&mut self, ledger: &str, plan: LedgerPlan) -> Result<(), LedgerError> {
        let mut plans = self.plans.clone();
        plans.ledgers.insert(ledger.to_owned(), plan);
        self.save(plans)
    }

    fn save(&mut self, mut plans: BudgetPlans) -> Result<(), LedgerError> {
        plans.budgets = Some(self.limits.clone());
        if plans == self.plans {
            return Ok(());
        }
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

/// Returns what the budget's rule charges or, without a budget, the tightest ε at `delta`.
fn total(account: &BudgetAccount, delta: f64) -> f64 {
    account.charged().unwrap_or_else(|| report::epsilon(account.ledger(), delta, 1).epsilon)
}

#[cfg(test)]
mod tests;
