//! Reads a site's budgets without changing them. This needs no lock, so it also works while the worker runs.

use super::{BudgetPlans, FILE, PrivacyBudgets, RunCost, total};
use crate::{
    Config,
    config::policy::ANY_MODEL,
    ledger::{LedgerError, PrivacyLedgers, read_json},
    privacy_account::check_noise,
    unix_time,
};
use privacy::{PrivacyBudget, PrivacyJournal, PrivacyLedger, accountants::report, budget::BudgetStatus};
use spec::{
    RunSpec,
    plan::{RunPlan, Target},
};
use training::PrivacyPlan;

/// What a run would take from a site's ledger.
#[derive(Debug, Clone, PartialEq)]
pub struct BudgetPreview {
    /// The ε of the whole run by itself.
    pub(crate) run_epsilon: f64,
    /// The δ of all figures: the owner's if there is a budget, and otherwise the run's.
    pub delta: f64,
    /// The ledger's total so far. It is infinite if the earlier charges protect something other than this run does.
    pub spent: f64,
    /// The total after the run's remaining rounds, without what other runs have reserved. It is infinite if `spent` is.
    pub(crate) total_after: f64,
    /// The largest ε of a run that the budget covers before this one.
    pub remaining: f64,
    /// The ε of the owner's budget.
    pub budget: Option<f64>,
    /// Why the worker would decline the run.
    pub refusal: Option<String>,
}

/// Predicts the worker's decision on a run, or returns `None` if the run charges nothing here. `config.state_dir` must be
/// the directory with the ledgers. The cost of noise shares is an estimate, because it depends on the model's size.
pub fn preview(config: &Config, run: &str, spec: &RunSpec) -> Result<Option<BudgetPreview>, LedgerError> {
    if !spec.charges_workers() {
        return Ok(None);
    }
    let plan = RunPlan::from_validated(spec.clone(), Target::for_mode(spec.mode))
        .and_then(|run| PrivacyPlan::from_plan(&run, 1))
        .map_err(LedgerError::refused)?;
    let Some(plan) = plan else { return Ok(None) };
    let config = with_bound_model(config, spec);
    let cost = RunCost::new(&config, run, 0, spec, &plan);
    let round = &cost.round;
    let mut budgets = PrivacyBudgets::load(&config, PrivacyLedgers::open(&config.state_dir)?.into_dry_run())?;
    let refusal = check_noise(&config, &plan)
        .and_then(|()| budgets.plan_with_run(&cost, &plan, unix_time()))
        .err()
        .map(|error| error.to_string());

    let budget = config.budgets.get(&round.dataset).copied();
    let delta = budget.map_or(plan.spec().delta(), PrivacyBudget::delta);
    let mut alone = PrivacyLedger::new(round.unit, round.adjacency);
    let costs = [Some(cost.clone()), cost.evaluations(&plan)];
    for whole in costs.iter().flatten().filter_map(|cost| cost.round.event.repeated(cost.rounds)) {
        alone.record(whole).map_err(LedgerError::refused)?;
    }
    let (mut spent, mut total_after) = (f64::INFINITY, f64::INFINITY);
    if let Ok((journal, stored)) = budgets.ledger_for(round) {
        let mut account = stored.account(&journal);
        spent = total(&account, delta);
        let rest = |cost: &RunCost| {
            cost.round.event.repeated(cost.rounds.saturating_sub(journal.rounds(&cost.round.run)))
        };
        for rest in costs.iter().flatten().filter_map(rest) {
            account.add(rest).map_err(LedgerError::refused)?;
        }
        total_after = total(&account, delta);
    }
    let run_epsilon = report::epsilon(&alone, delta, 1).epsilon;
    Ok(Some(BudgetPreview {
        run_epsilon,
        delta,
        spent,
        total_after,
        remaining: budgets.remaining(&round.dataset).map_or(f64::INFINITY, |(_, remaining)| remaining),
        budget: budget.map(PrivacyBudget::epsilon),
        refusal,
    }))
}

/// Returns the ε of a ledger's budget and the largest ε of one further run, if the ledger has a budget.
pub(crate) fn remaining(config: &Config, ledger: &str) -> Result<Option<(f64, f64)>, LedgerError> {
    Ok(PrivacyBudgets::load(config, PrivacyLedgers::open(&config.state_dir)?.into_dry_run())?
        .remaining(ledger))
}

/// Binds the budgets as a running worker does. The file does not list the model of a script that starts its own worker,
/// and that model may be unnamed.
fn with_bound_model(config: &Config, spec: &RunSpec) -> Config {
    let bind = |name: &str| {
        let offered: Vec<String> = config.models.keys().cloned().chain([name.to_owned()]).collect();
        config.clone().bind_models(&offered).ok()
    };
    spec.external()
        .and_then(|model| bind(&model.name).or_else(|| bind(ANY_MODEL)))
        .unwrap_or_else(|| config.clone())
}

/// Whom a worker's ledger protects, and how much of its budget is used.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct LedgerStatus {
    /// The person column, if every release was charged per person.
    pub person: Option<String>,
    /// The budget with which the worker last ran, if any.
    pub budget: Option<BudgetStatus>,
}

impl PrivacyLedgers {
    /// Returns the status of one of these ledgers.
    ///
    /// # Errors
    /// Fails if the stored budgets cannot be read.
    pub fn status(&self, journal: &PrivacyJournal) -> Result<LedgerStatus, LedgerError> {
        let plans: BudgetPlans = read_json(&self.folder().join(FILE))?.unwrap_or_default();
        let budget = match &plans.budgets {
            Some(budgets) => budgets.get(journal.dataset()).copied(),
            None => plans.ledgers.get(journal.dataset()).and_then(|plan| plan.state.budget_of_rule()),
        };
        let plan = plans.current(journal, budget);
        Ok(LedgerStatus {
            person: plan.person_column(journal).map(str::to_owned),
            budget: plan.account(journal).status(),
        })
    }
}
