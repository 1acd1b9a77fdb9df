//! Serves the privacy ledgers to operators, and checks that a submitted run fits the budget.

use super::CoordinatorService;
use crate::{
    access::{
        audit::{AuditAction, AuditNote},
        audit_note,
    },
    fleet::Fleet,
    private::{ActiveRun, PrivacyState, PrivateAggregator},
    run::{RunContext, RunHandle, payment},
    store::{ReleaseOutcome, RunRecord, Store, StoreError, StoredEvent, audited},
    transport::RemotePeer,
};
use privacy::PrivacyJournal;
use proto::{
    spec::RunSpec,
    v1::{self, ErrorCode},
};
use std::sync::Arc;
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
    let refuse = |detail: String| ErrorCode::Spec.status(format!("privacy: {detail}"));
    // Read this before the ledger, which is complete only once the wait is over.
    let wait = parts.reconciler.reason_to_wait();
    let privacy = aggregator.spec();
    // List the runs before reading the ledger, so that a concurrent charge is counted twice instead of
    // missed.
    let runs: Vec<_> = active_private_runs(&parts.fleet, &spec.data.name).collect();
    let known = parts.store.journal(&spec.data.name).map_err(|error| store_error(&error))?;
    let empty = || PrivacyJournal::open(&spec.data.name, privacy.unit(), privacy.adjacency());
    let mut journal = known.map_or_else(empty, Arc::unwrap_or_clone);
    journal.adopt_guarantee(privacy.unit(), privacy.adjacency()).map_err(refuse)?;
    let active = runs.iter().filter_map(|run| {
        let aggregator = run.shared.privacy.mechanism()?;
        Some(ActiveRun { run: &run.shared.id, aggregator, rounds: run.shared.spec.rounds })
    });
    let active: Vec<_> = active.collect();
    let account = parts.store.budget_account(&journal).map_err(|error| store_error(&error))?;
    aggregator.admit_to_budget(account, &journal, spec.rounds, &active).map_err(refuse)?;
    aggregator.admit(&journal, spec.rounds, &active).map_err(|error| refuse(error.to_string()))?;
    if let Some(reason) = wait {
        return Err(ErrorCode::State.status(reason));
    }
    aggregator.start().map_err(|error| ErrorCode::Store.status(error.to_string()))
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
        Some(ReleaseOutcome::Refused(reason)) => Err(ErrorCode::Spec.status(format!("privacy: {reason}"))),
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

pub(super) async fn ledgers(
    store: &Arc<Store>,
    request: v1::ReadLedgersRequest,
) -> Result<proto::current::LedgerList, Status> {
    let store = Arc::clone(store);
    let dataset = request.dataset.clone();
    let journals =
        tokio::task::spawn_blocking(move || Ok((store.journals()?, store.budget_reports(&dataset)?)));
    let journals = journals.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?;
    let (journals, budgets) = journals.map_err(|error: StoreError| store_error(&error))?;
    let wanted =
        |journal: &&PrivacyJournal| request.dataset.is_empty() || journal.dataset() == request.dataset;
    let ledgers: Vec<v1::Ledger> = journals.iter().filter(wanted).map(ledger).collect();
    if ledgers.is_empty() && !request.dataset.is_empty() {
        let known: Vec<&str> = journals.iter().map(PrivacyJournal::dataset).collect();
        return Err(no_ledger(&request.dataset, &known));
    }
    Ok(proto::current::LedgerList { ledgers, budgets })
}

pub(super) async fn reset(
    service: &CoordinatorService,
    peer: &RemotePeer,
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
    let note = audit_note(peer, AuditAction::LedgerReset, format!("{dataset}: {reason}"));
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
