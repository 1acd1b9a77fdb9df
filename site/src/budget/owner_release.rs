//! Applies the budgets with which a site last ran to `starling privacy release`, which has only the state directory.

use super::{BudgetPlans, FILE, PrivacyBudgets};
use crate::{
    ledger::{LedgerError, PrivacyCharge, PrivacyLedgers, read_json},
    ledger_loss::SiteLink,
    people::absolute_paths,
};
use data::DataSource;
use std::{collections::BTreeMap, path::Path};

fn open(state_dir: &Path) -> Result<PrivacyBudgets, LedgerError> {
    let ledgers = PrivacyLedgers::open(state_dir)?.into_dry_run();
    let file = ledgers.folder().join(FILE);
    let plans: BudgetPlans = read_json(&file)?.unwrap_or_default();
    let limits = SiteLink::read(state_dir)?.map(|link| link.budgets).or_else(|| plans.budgets.clone());
    Ok(PrivacyBudgets {
        ledgers,
        limits: limits.unwrap_or_default(),
        person_columns: BTreeMap::new(),
        plans,
        file,
    })
}

/// Returns the names of the site's budgets.
///
/// # Errors
/// Fails if a file in the state directory is damaged.
pub fn budget_names(state_dir: &Path) -> Result<Vec<String>, LedgerError> {
    Ok(open(state_dir)?.limits.into_keys().collect())
}

/// Returns the name of the budget that covers the files of `source`, if there is one.
///
/// # Errors
/// Fails if a file in the state directory is damaged.
pub fn budget_of_files(state_dir: &Path, source: &DataSource) -> Result<Option<String>, LedgerError> {
    let own = absolute_paths(source);
    let overlaps = |path: &String| {
        own.iter().any(|own| Path::new(own).starts_with(path) || Path::new(path).starts_with(own))
    };
    let mut tables = SiteLink::read(state_dir)?.unwrap_or_default().paths.into_iter();
    Ok(tables.find(|(_, paths)| paths.iter().any(overlaps)).map(|(name, _)| name))
}

/// Checks that a release fits its ledger's budget, next to the runs that have started.
///
/// # Errors
/// Returns [`LedgerError::Refused`] if it does not fit.
pub fn admit(state_dir: &Path, release: &PrivacyCharge) -> Result<(), LedgerError> {
    let budgets = open(state_dir)?;
    if budgets.limits.contains_key(&release.dataset) { budgets.admit_round(release) } else { Ok(()) }
}
