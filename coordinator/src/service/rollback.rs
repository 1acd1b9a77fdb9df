//! Handles workers that know more rounds than the coordinator, which means that its data directory was
//! restored from an older copy.

use super::CoordinatorService;
use crate::{
    access::audit::{AuditAction, AuditNote},
    machine::Event,
    run::{ActorCommand, RunHandle, payment},
    store::{LedgerCharge, MissingRounds, RoundsClaim, StoreError, detect_rollback},
};
use proto::{digest::Digest, names::RunId, spec::RunSpec, v1::HeardRun};

/// The maximum number of runs that are compared when a worker connects.
const RUNS_MAX: usize = 32;
/// The maximum number of runs whose comparison is cached.
const COMPARED_MAX: usize = 10_000;

/// Compares the rounds that a worker knows with the store, before the worker joins any run.
pub(super) async fn check_for_rollback(service: &CoordinatorService, worker: &str, claimed: Vec<HeardRun>) {
    let history = service.parts.store.history();
    let newer = |claimed: &HeardRun| {
        claimed.history == history
            && claimed.run.parse::<RunId>().is_ok()
            && service.compared().get(&name(claimed)).is_none_or(|compared| claimed.rounds > *compared)
    };
    let claimed: Vec<HeardRun> = claimed.into_iter().take(RUNS_MAX).filter(newer).collect();
    if claimed.is_empty() {
        return;
    }
    let service = service.clone();
    let worker = worker.to_owned();
    let compared = tokio::task::spawn_blocking(move || {
        claimed.into_iter().try_for_each(|claimed| compare(&service, &worker, claimed))
    });
    let compared = compared.await.map_err(|error| error.to_string());
    if let Err(error) = compared.and_then(|compared| compared.map_err(|error| error.to_string())) {
        tracing::error!(error, "cannot check whether workers know later rounds than this data directory");
    }
}

/// Records the rounds that the store lacks, and charges their releases to the ledger. Call on a blocking
/// thread.
fn compare(service: &CoordinatorService, worker: &str, claimed: HeardRun) -> Result<(), StoreError> {
    let name = name(&claimed);
    let HeardRun { run, rounds, spec, length, .. } = claimed;
    let payments = payments(&spec, length, rounds);
    let dataset = payments.as_ref().map(|[payment, _]| payment.dataset.clone());
    let is_correlated = payments.as_ref().is_some_and(|[before, _]| before.event.is_some());
    if payments.is_none() && !spec.is_empty() {
        tracing::warn!(run, worker, rounds, "ignoring a worker's report of an invalid private run");
        return Ok(());
    }
    let claimed = RoundsClaim { run, name, rounds, payments };
    let lost = detect_rollback(&service.parts.store, &claimed)?;
    {
        let mut compared = service.compared();
        if compared.len() >= COMPARED_MAX {
            compared.clear();
        }
        compared.insert(claimed.name.clone(), claimed.rounds);
    }
    let Some(MissingRounds { known, paid }) = lost else { return Ok(()) };
    let run = claimed.run;
    let active = |handle: &RunHandle| handle.shared.id == run && !handle.has_ended();
    if let Some(handle) = service.fleet().run(&run).filter(|handle| is_correlated && active(handle)) {
        // Correlated noise is fixed per round. Reusing it on a different sum would reveal the difference of
        // the two sums.
        let reason = format!(
            "a restored backup lacks rounds that this run has released, and its noise must not be used twice; \
             start a new run from its model: `starling run submit FILE --from {run}`"
        );
        handle.send_blocking(ActorCommand::Machine(Event::Failed { reason }));
    }
    if known.is_some()
        && let Some(handle) = service.fleet().run(&run)
    {
        let reason = format!("a backup was restored, and `{worker}` knows later rounds");
        handle.send_blocking(ActorCommand::ResetStates { reason, is_restored: true });
    }
    let here = known.map_or_else(|| "none".to_owned(), |known| known.to_string());
    let ledger = match dataset {
        None => String::new(),
        Some(dataset) if paid => {
            format!("; the privacy ledger of `{dataset}` was charged for the releases that it lacks")
        }
        Some(dataset) => format!(
            "; the privacy ledger of `{dataset}` lacks their releases and tracks a different kind of guarantee: \
             do not start a private run on it"
        ),
    };
    tracing::warn!(
        run,
        worker,
        "this data directory is an older copy, perhaps a restored backup: a worker knows {rounds} rounds of \
         `{run}`, but this copy has {here}{ledger}. Repeat all revocations made since the copy, and submit \
         missing runs again"
    );
    let outcome = format!("worker {worker} knows {rounds} rounds, but this copy has {here}{ledger}");
    service
        .parts
        .access
        .audit(AuditNote::by_coordinator(AuditAction::Restored, run.as_str()).with_outcome(&outcome));
    Ok(())
}

/// Returns the key under which a claim is recorded. Each claimed run file gets a separate key.
fn name(claimed: &HeardRun) -> String {
    if claimed.spec.is_empty() {
        return claimed.run.clone();
    }
    format!("{} {}", claimed.run, Digest::hash(claimed.spec.as_bytes()))
}

/// Returns a private run's charge before the first round and its charge per round. Returns `None` if the run
/// is not private or the claim is invalid.
fn payments(spec: &str, length: u64, rounds: u64) -> Option<[LedgerCharge; 2]> {
    let spec = RunSpec::from_json(spec).ok()?;
    // A worker's claim can never cost more than a whole run.
    if rounds > spec.rounds {
        return None;
    }
    let aggregator = super::submit::privacy_mechanism(&spec, usize::try_from(length).ok()?).ok()??;
    Some([0, 1].map(|round| payment(&aggregator, &spec.data.name, round)))
}
