//! Privacy allowances: limits on one project's part of a data set's ledger.
//!
//! A data set has one ledger, because all projects share its records. An allowance applies the rules of a standing budget
//! to the entries of the project's runs. Those entries and their owners outlive the runs, so a deletion refunds nothing.

use super::{
    LedgerCharge, RunRecord, Store, StoreError,
    backend::{Query, Writer},
    budget::charge_account,
    decode, encode,
    tables::ALLOWANCE_STATES,
};
use crate::projects::Project;
use privacy::{
    Adjacency, JournalEntry, PrivacyJournal, PrivacyUnit,
    budget::{BudgetAccount, BudgetState, BudgetStatus},
};
use spec::project::DEFAULT;

/// One project's part of a ledger, under its allowance.
pub(crate) struct ProjectLedger {
    /// The project's entries since the last reset.
    pub(crate) journal: PrivacyJournal,
    pub(crate) account: BudgetAccount,
    /// Names the allowance in a refusal.
    pub(crate) source: String,
}

fn state_key(project: &str, journal: &PrivacyJournal) -> String {
    format!("{project}/{}", journal.dataset())
}

/// Returns a project's part of a ledger.
pub(crate) fn project_ledger(
    store: &Store,
    whole: &PrivacyJournal,
    project: &Project,
) -> Result<ProjectLedger, StoreError> {
    let (dataset, ledger) = (whole.dataset(), whole.ledger());
    let mut journal = PrivacyJournal::open(dataset, ledger.unit(), ledger.adjacency());
    let current = whole.entries().rsplit(|entry| matches!(entry, JournalEntry::Reset { .. })).next();
    for entry in current.unwrap_or_default() {
        if let JournalEntry::Released { run, round, event, .. } = entry
            && store.projects.owner(run).project == project.name
        {
            journal.release(run, *round, event.clone()).map_err(|error| StoreError::Record {
                what: format!("privacy ledger of {dataset}"),
                detail: error.to_string(),
            })?;
        }
    }
    let key = state_key(&project.name, whole);
    let stored = store.database.begin_read()?.get(ALLOWANCE_STATES, (key.as_str(), whole.resets()))?;
    let state = stored.map(|bytes| decode("privacy allowance", &bytes)).transpose()?.unwrap_or_default();
    let account = BudgetAccount::new(project.allowances.get(dataset).copied(), journal.ledger(), state);
    Ok(ProjectLedger { journal, account, source: format!("the allowance of project `{}`", project.name) })
}

/// Returns how much of a project's allowance for a data set is used.
pub(crate) fn status(
    store: &Store,
    project: &Project,
    dataset: &str,
) -> Result<Option<BudgetStatus>, StoreError> {
    let empty = || PrivacyJournal::open(dataset, PrivacyUnit::Record, Adjacency::ZeroOut).into();
    Ok(project_ledger(store, &store.journal(dataset)?.unwrap_or_else(empty), project)?.account.status())
}

/// Returns the state to write with a release, or why the project's allowance refuses it.
pub(super) fn state_for(
    store: &Store,
    whole: &PrivacyJournal,
    record: &RunRecord,
    charge: &LedgerCharge,
) -> Result<Result<Option<BudgetState>, String>, StoreError> {
    let project = store.projects.project_of(&record.spec);
    // Other projects keep a state even without an allowance, so that a later one counts their runs exactly.
    let is_tracked = project.name != DEFAULT || project.allowances.contains_key(whole.dataset());
    if !is_tracked || charge.event.is_none() {
        return Ok(Ok(None));
    }
    let ProjectLedger { journal, account, source } = project_ledger(store, whole, &project)?;
    charge_account(store, &journal, || Ok(account), record, charge, &source)
}

pub(super) fn save(
    transaction: &dyn Writer,
    whole: &PrivacyJournal,
    record: &RunRecord,
    state: Option<&BudgetState>,
) -> Result<(), StoreError> {
    let key = state_key(spec::project::project(&record.spec), whole);
    state.map_or(Ok(()), |state| {
        transaction.insert(ALLOWANCE_STATES, (key.as_str(), whole.resets()), encode(state))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        projects::RunOwner,
        store::{
            ReleaseOutcome, StoreSnapshot, StoredRunState,
            audit::{AuditAction, AuditNote},
            delete_run_rows,
            fixture::TestStore,
            projects::{save_owner, save_project},
        },
    };
    use privacy::{Mechanism, NoiseMultiplier, PrivacyBudget, PrivacyEvent, Sampling};
    use spec::RunSpec;

    fn note() -> AuditNote {
        AuditNote::by_coordinator(AuditAction::Submitted, "test")
    }

    fn allow(store: &Store, name: &str, epsilon: f64) {
        let allowances = [("d".to_owned(), PrivacyBudget::new(epsilon, 1e-5).unwrap())].into();
        let project = Project { name: name.to_owned(), allowances, ..Project::default() };
        save_project(store, name, Some(project), (note(), "project_changed")).unwrap();
    }

    fn start(store: &Store, project: &str, number: u64, rounds: u64) -> RunRecord {
        let file = format!(
            "name='r'\nproject='{project}'\nrounds={rounds}\nmodel={{kind='flat',parameters=1}}\ndata.name='d'"
        );
        let record = RunRecord::accepted(number, RunSpec::from_toml(&file).unwrap());
        save_owner(store, &record.id, RunOwner::in_project(project), Some(&file)).unwrap();
        record
    }

    /// Charges one round, which alone costs an ε of about 2, and two rounds about 2.9. Returns the refusal.
    fn charge(store: &Store, record: &RunRecord, round: u64) -> Option<String> {
        let mechanism = Mechanism::Gaussian { noise_multiplier: NoiseMultiplier::new(2.0).unwrap() };
        let payment = LedgerCharge {
            dataset: "d".into(),
            unit: PrivacyUnit::Client,
            adjacency: Adjacency::ZeroOut,
            round,
            event: Some(PrivacyEvent {
                mechanism,
                sampling: Sampling::Everyone,
                count: std::num::NonZeroU64::MIN,
            }),
            gate: None,
            delta: 1e-5,
        };
        match store.release(record, &[], None, &payment).unwrap() {
            ReleaseOutcome::Done { .. } => None,
            ReleaseOutcome::Refused(why) => Some(why),
        }
    }

    #[test]
    fn an_allowance_counts_only_its_project_and_survives_deletion_restart_and_backup() {
        let place = TestStore::new();
        let store = place.open();
        allow(&store, "a", 2.5);
        allow(&store, "b", 2.5);
        let mut first = start(&store, "a", 1, 1);
        assert_eq!(charge(&store, &first, 1), None);
        assert_eq!(charge(&store, &start(&store, "b", 2, 1), 1), None);
        assert_eq!(store.journal("d").unwrap().unwrap().ledger().events().len(), 2, "both share one ledger");
        first.state = StoredRunState::Cancelled {};
        for key in ["r-1/a", "r-10/a", "a"] {
            store.set_quarantine(key, true).unwrap();
        }
        delete_run_rows(&store, &first, note(), 0).unwrap();
        assert_eq!(Vec::from_iter(store.quarantined().unwrap()), ["a", "r-10/a"]);
        drop(store);

        let (store, backup) = (place.open(), tempfile::tempdir().unwrap());
        StoreSnapshot::new(&store).unwrap().write(&backup.path().join("starling.redb"), 7).unwrap();
        for store in [&store, &Store::open(backup.path()).unwrap()] {
            let refusal = charge(store, &start(store, "a", 3, 1), 1).unwrap();
            assert!(refusal.contains("the allowance of project `a`"), "{refusal}");
        }
    }

    #[test]
    fn a_lowered_allowance_stops_a_run_at_its_next_charge() {
        let place = TestStore::new();
        let store = place.open();
        allow(&store, "a", 10.0);
        let run = start(&store, "a", 1, 2);
        assert_eq!(charge(&store, &run, 1), None);
        allow(&store, "a", 2.5);
        assert!(charge(&store, &run, 2).unwrap().contains("allowance"));
        assert_eq!(store.journal("d").unwrap().unwrap().rounds(&run.id), 1);
    }
}
