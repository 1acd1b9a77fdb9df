//! The coordinator's standing privacy budgets. Each ledger's budget state is written with the release that changes it.

use super::{
    LedgerCharge, RunRecord, Store, StoreError,
    backend::{Query, Writer},
    decode, encode, run_index,
    tables::BUDGET_STATES,
};
use privacy::{
    Adjacency, JournalEntry, PrivacyBudget, PrivacyEvent, PrivacyJournal, PrivacyUnit,
    budget::{BudgetAccount, BudgetState, BudgetStatus},
};
use std::collections::BTreeMap;

impl Store {
    /// Sets the budgets that every release is checked against.
    pub(crate) fn with_budgets(mut self, budgets: BTreeMap<String, PrivacyBudget>) -> Self {
        self.budgets = budgets;
        self
    }

    /// Returns a ledger under its standing budget.
    pub(crate) fn budget_account(&self, journal: &PrivacyJournal) -> Result<BudgetAccount, StoreError> {
        let reader = self.database.begin_read()?;
        let stored = reader.get(BUDGET_STATES, (journal.dataset(), journal.resets()))?;
        let state = stored.map(|bytes| decode("privacy budget", &bytes)).transpose()?.unwrap_or_default();
        Ok(BudgetAccount::new(self.budgets.get(journal.dataset()).copied(), journal.ledger(), state))
    }

    /// Returns how much of a data set's budget is used, if it has one.
    pub(crate) fn budget_status(&self, dataset: &str) -> Result<Option<BudgetStatus>, StoreError> {
        if !self.budgets.contains_key(dataset) {
            return Ok(None);
        }
        let empty = || PrivacyJournal::open(dataset, PrivacyUnit::Record, Adjacency::ZeroOut).into();
        Ok(self.budget_account(&self.journal(dataset)?.unwrap_or_else(empty))?.status())
    }

    /// Returns the status of each budget as JSON, or only that of `wanted` unless it is empty.
    pub(crate) fn budget_reports(&self, wanted: &str) -> Result<BTreeMap<String, String>, StoreError> {
        let datasets = self.budgets.keys().filter(|dataset| wanted.is_empty() || *dataset == wanted);
        datasets
            .map(|dataset| Ok((dataset.clone(), serde_json::json!(self.budget_status(dataset)?).to_string())))
            .collect()
    }
}

/// Returns the state to write with a release, or why the limit that `source` names refuses it. `account` returns
/// `journal` under that limit. A free release has no state.
pub(super) fn charge_account(
    store: &Store,
    journal: &PrivacyJournal,
    account: impl FnOnce() -> Result<BudgetAccount, StoreError>,
    record: &RunRecord,
    charge: &LedgerCharge,
    source: &str,
) -> Result<Result<Option<BudgetState>, String>, StoreError> {
    let Some(event) = charge.event.as_ref().filter(|_| !journal.is_charged(&record.id, charge.round)) else {
        return Ok(Ok(None));
    };
    let mut account = account()?;
    // A new run must not take the steps that active runs have paid for.
    if journal.rounds(&record.id) == 0 {
        let runs = run_index::active_runs(store)?;
        let mut rests = runs.iter().filter_map(|run| rest_of_started(journal, run));
        if let Err(error) = rests.try_for_each(|rest| account.add(rest)) {
            return Ok(Err(error.to_string()));
        }
    }
    let rounds = if charge.round == 0 { 1 } else { record.spec.rounds.saturating_sub(charge.round) + 1 };
    Ok(account.start(event, rounds, source).map(Some).map_err(|error| error.to_string()))
}

/// Returns the cost of a run's remaining rounds, if one of its rounds is charged to this ledger.
fn rest_of_started(journal: &PrivacyJournal, record: &RunRecord) -> Option<PrivacyEvent> {
    let each = journal.entries().iter().find_map(|entry| match entry {
        JournalEntry::Released { run, round: 1.., event, .. } if *run == record.id => Some(event),
        _ => None,
    })?;
    each.repeated(record.spec.rounds.saturating_sub(journal.rounds(&record.id).max(record.round)))
}

pub(super) fn save(
    transaction: &dyn Writer,
    journal: &PrivacyJournal,
    state: Option<&BudgetState>,
) -> Result<(), StoreError> {
    if let Some(state) = state {
        transaction.insert(BUDGET_STATES, (journal.dataset(), journal.resets()), encode(state))?;
    }
    Ok(())
}
