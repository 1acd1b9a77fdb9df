//! Serves the privacy ledgers to operators, and checks that a submitted run fits the budget.

use super::{CoordinatorService, blocking, visibility::is_known_to};
use crate::{
    access::{Action, Caller, Resource},
    aggregation::privacy_policy::payment,
    fleet::{Fleet, RunHandle},
    private::{ActiveRun, BUDGET_SOURCE, PrivacyState, PrivateAggregator},
    projects::RunOwner,
    run::RunContext,
    store::{
        ReleaseOutcome, RunRecord, Store, StoreError, StoredEvent, allowances,
        audit::{AuditAction, AuditNote},
        audited,
        projects::save_owner,
    },
};
use privacy::{JournalEntry, PrivacyJournal};
use proto::v1::{self, ErrorCode, LedgerList};
use spec::{RunSpec, project::project};
use std::{collections::BTreeMap, sync::Arc};
use tonic::Status;

/// The maximum length of the reason for a reset or an override, in characters.
const REASON_MAX: usize = 500;

fn store_error(error: &StoreError) -> Status {
    ErrorCode::Store.status(error.to_string())
}

fn ledger(journal: &PrivacyJournal) -> v1::Ledger {
    v1::Ledger { dataset: journal.dataset().to_owned(), journal: journal.export() }
}

/// Checks that all rounds of a private run fit the budget, and returns its initial privacy state. Call on a
/// blocking thread.
pub(super) fn admit_private_run(
    parts: &RunContext,
    aggregator: &PrivateAggregator,
    spec: &RunSpec,
) -> Result<PrivacyState, Status> {
    // Read this before the ledger, which is complete only once the wait is over.
    let wait = parts.reconciler.reason_to_wait();
    let privacy = aggregator.spec();
    // List the runs before reading the ledger, so that a concurrent charge is counted twice instead of
    // missed.
    let runs: Vec<_> = active_private_runs(&parts.fleet, &spec.data.name).collect();
    let (own, foreign): (Vec<_>, Vec<_>) =
        runs.iter().partition(|run| project(&run.shared.spec) == project(spec));
    let name = |id: &str| {
        let is_foreign = foreign.iter().any(|run| run.shared.id == id);
        if is_foreign { "(another project's)".to_owned() } else { format!("`{id}`") }
    };
    let refuse = |detail: String| super::submit::invalid_key("privacy", detail);
    let known = parts.store.journal(&spec.data.name).map_err(|error| store_error(&error))?;
    let empty = || PrivacyJournal::open(&spec.data.name, privacy.unit(), privacy.adjacency());
    let mut journal = known.map_or_else(empty, Arc::unwrap_or_clone);
    journal
        .adopt_guarantee(privacy.unit(), privacy.adjacency())
        .map_err(|error| refuse(error.to_string()))?;
    let active = runs.iter().filter_map(|run| {
        let aggregator = run.shared.privacy.mechanism()?;
        Some(ActiveRun { run: &run.shared.id, aggregator, rounds: run.shared.spec.rounds })
    });
    let active: Vec<_> = active.collect();
    let account = parts.store.budget_account(&journal).map_err(|error| store_error(&error))?;
    aggregator
        .admit_to_budget(account, &journal, spec.rounds, &active, BUDGET_SOURCE, &name)
        .map_err(refuse)?;
    let team = parts.fleet.projects.project_of(spec);
    if team.allowances.contains_key(&spec.data.name) {
        let share = allowances::project_ledger(&parts.store, &journal, &team)?;
        let mut active = active.clone();
        active.retain(|other| own.iter().any(|run| run.shared.id == other.run));
        aggregator
            .admit_to_budget(share.account, &share.journal, spec.rounds, &active, &share.source, &name)
            .map_err(|why| refuse(format!("for project `{}`, {why}", team.name)))?;
    }
    aggregator.admit(&journal, spec.rounds, &active).map_err(|error| refuse(error.describe(&name)))?;
    if let Some(reason) = wait {
        return Err(ErrorCode::State.status(reason));
    }
    aggregator.start().map_err(|error| ErrorCode::Store.status(error.to_string()))
}

/// Records the caller as the submitter of a run that is about to be stored.
pub(super) fn save_new_owner(
    store: &Store,
    caller: &Caller,
    record: &RunRecord,
    file: Option<&str>,
) -> Result<(), Status> {
    let owner = RunOwner {
        project: project(&record.spec).to_owned(),
        submitter: caller.identity().map_or_default(|_| caller.name()),
        submitter_name: caller.display_name().to_owned(),
        submitted_ms: crate::Clock::unix_ms(),
    };
    Ok(save_owner(store, &record.id, owner, file)?)
}

/// Writes a run's first record, together with its audit entry and the privacy cost that is charged in advance.
pub(super) fn save_new_run(
    store: &Store,
    record: &RunRecord,
    events: &[StoredEvent],
    aggregator: Option<&PrivateAggregator>,
    note: AuditNote,
) -> Result<(), Status> {
    let saved = match aggregator {
        None => audited::save_audited(store, record, events, Some(note)).map(|()| None),
        Some(aggregator) => {
            let mut payment = payment(aggregator, &record.spec.data.name, 0);
            // Evaluations are charged with the first round, so that a run which the sites decline costs nothing.
            payment.event.take_if(|_| aggregator.plan().evaluations().is_some());
            store.release_audited(record, events, None, &payment, Some(note)).map(Some)
        }
    };
    match saved.map_err(|error| store_error(&error))? {
        Some(ReleaseOutcome::Refused(reason)) => Err(super::submit::invalid_key("privacy", reason)),
        _ => Ok(()),
    }
}

/// Returns the active private runs on a dataset.
fn active_private_runs(fleet: &Fleet, dataset: &str) -> impl Iterator<Item = RunHandle> {
    fleet
        .active_runs()
        .into_iter()
        .filter(move |run| run.shared.privacy.mechanism().is_some() && run.shared.spec.data.name == dataset)
}

/// Returns the ledgers of the caller's data sets. They show every release, because all projects share the budget.
pub(super) async fn ledgers(
    parts: &RunContext,
    caller: Caller,
    wanted: String,
) -> Result<LedgerList, Status> {
    blocking(parts, move |parts| {
        let is_visible = |dataset: &str| caller.may(Action::Read, Resource::Dataset(dataset));
        let (mut journals, mut budgets) = (parts.store.journals()?, parts.store.budget_reports(&wanted)?);
        journals.retain(|journal| is_visible(journal.dataset()));
        budgets.retain(|dataset, _| is_visible(dataset));
        let selected = journals.iter().filter(|journal| wanted.is_empty() || journal.dataset() == wanted);
        let ledgers: Vec<_> = selected.map(|journal| ledger_for(&parts.store, &caller, journal)).collect();
        if ledgers.is_empty() && !wanted.is_empty() {
            let known: Vec<&str> = journals.iter().map(PrivacyJournal::dataset).collect();
            return Err(no_ledger(&wanted, &known));
        }
        Ok(LedgerList { ledgers, budgets })
    })
    .await
}

/// Converts a journal, with numbers in place of the ids of other projects' runs.
fn ledger_for(store: &Store, caller: &Caller, journal: &PrivacyJournal) -> v1::Ledger {
    if caller.may(Action::Read, Resource::Federation) {
        return ledger(journal);
    }
    let mut hidden = BTreeMap::new();
    let lines = journal.entries().iter().cloned().map(|mut entry| {
        if let JournalEntry::Released { run, .. } = &mut entry
            && !is_known_to(&store.projects, caller, run)
        {
            let next = hidden.len() + 1;
            *run = format!("(other project, run {})", hidden.entry(run.clone()).or_insert(next));
        }
        entry.to_line()
    });
    v1::Ledger { dataset: journal.dataset().to_owned(), journal: lines.collect() }
}

pub(super) async fn reset(
    service: &CoordinatorService,
    caller: &Caller,
    request: v1::ResetLedgerRequest,
) -> Result<v1::Ledger, Status> {
    let v1::ResetLedgerRequest { dataset, reason } = request;
    let reason = checked_reason("a reset", &reason)?;
    // Block submissions during the reset.
    let _one_at_a_time = service.submission.lock().await;
    if let Some(run) = active_private_runs(service.fleet(), &dataset).next() {
        let id = &run.shared.id;
        return Err(ErrorCode::State.status(format!("run `{id}` is charged to this ledger; cancel it first")));
    }
    let store = Arc::clone(&service.parts.store);
    let name = dataset.clone();
    // Such a run may have paid in advance, and would release its remaining rounds for free.
    for run in service.fleet().runs().into_iter().filter(super::restart::is_set_aside) {
        let id = &run.shared.id;
        if store
            .journal(&dataset)
            .map_err(|error| store_error(&error))?
            .is_some_and(|journal| journal.has_run(id))
        {
            return Err(ErrorCode::State.status(format!(
                "run `{id}` is charged to this ledger and can still continue; delete it first"
            )));
        }
    }
    let note = caller.note(AuditAction::LedgerReset, format!("{dataset}: {reason}"));
    let reset = tokio::task::spawn_blocking(move || {
        let known = store.reset_ledger_audited(&name, &reason, Some(note))?;
        Ok((known, store.journals()?))
    });
    let reset = reset.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?;
    let (known, journals) = reset.map_err(|error: StoreError| store_error(&error))?;
    let journal = journals.iter().find(|journal| journal.dataset() == dataset);
    let (Some(_), Some(journal)) = (known, journal) else {
        let known: Vec<&str> = journals.iter().map(PrivacyJournal::dataset).collect();
        return Err(no_ledger(&dataset, &known));
    };
    Ok(ledger(journal))
}

/// Validates the reason that an operator gives for `action`.
pub(super) fn checked_reason(action: &str, reason: &str) -> Result<String, Status> {
    let reason = reason.trim();
    if reason.is_empty() || reason.chars().count() > REASON_MAX {
        let text =
            format!("{action} needs a reason of 1 to {REASON_MAX} characters, which is stored permanently");
        return Err(ErrorCode::Malformed.status(text));
    }
    Ok(reason.to_owned())
}

/// Checks that the uncharged rounds of a failed private run still fit the budget, because other runs may have used it
/// since. Call on a blocking thread.
pub(super) fn readmit_private_run(parts: &RunContext, run: &RunHandle) -> Result<(), Status> {
    let (id, spec) = (&run.shared.id, &run.shared.spec);
    let Some(aggregator) = run.shared.privacy.mechanism().filter(|_| spec.charges_workers()) else {
        return Ok(());
    };
    let journal = parts.store.journal(&spec.data.name).map_err(|error| store_error(&error))?;
    let charged = journal.map_or(0, |journal| journal.rounds(id)).max(run.summary.borrow().committed);
    match spec.rounds.saturating_sub(charged) {
        0 => Ok(()),
        rounds => admit_private_run(parts, aggregator, &RunSpec { rounds, ..spec.clone() }).map(drop),
    }
}

fn no_ledger(dataset: &str, known: &[&str]) -> Status {
    let known = if known.is_empty() { "there are none".to_owned() } else { known.join(", ") };
    let short: String = dataset.chars().take(80).collect();
    ErrorCode::NotFound.status(format!("no privacy ledger of `{short}`; known ledgers: {known}"))
}
