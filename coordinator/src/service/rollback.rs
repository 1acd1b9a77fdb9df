//! Handles workers that know more rounds than the coordinator, which means that its data directory was
//! restored from an older copy.

use super::{CoordinatorService, ledger::checked_reason, submit::store_failed};
use crate::{
    access::{audit_note, transport::RemotePeer},
    aggregation::privacy_policy::payment,
    fleet::{RunHandle, command::ActorCommand},
    machine::Event,
    store::{
        AssignedRounds, ClaimContext, LedgerCharge, MissingRounds, RoundsClaim, StoreError,
        audit::{AuditAction, AuditNote},
        is_new_claim,
        reconciler::ReportCoverage,
        record_claim,
    },
};
use proto::{
    digest::Digest,
    limits::RECENT_RUNS,
    v1::{ErrorCode, HeardRun, Hello, ObservedRounds, Reconciliation, ReleaseReport},
};
use spec::{RunSpec, names::RunId};
use tonic::Status;

/// The maximum number of claims whose comparison is cached.
const COMPARED_MAX: usize = 10_000;

/// Compares the recent rounds that a worker knows with the store, before the worker joins any run.
pub(super) async fn check_for_rollback(service: &CoordinatorService, worker: &str, hello: Hello) {
    let history = service.parts.store.history();
    let recent = hello.heard.into_iter().take(RECENT_RUNS).filter(|run| run.history == history);
    let claims = recent.map(|run| ObservedRounds { run: Some(run), ..ObservedRounds::default() });
    compare_all(service, worker, claims.collect(), ReportCoverage::Awaited).await;
}

/// Receives the parts of one session's report of private runs.
#[derive(Debug, Default)]
pub(super) struct ReportReceiver {
    /// Set once a part could not be charged, so that the last part does not complete the report.
    failure: Option<String>,
    /// The runs whose rounds the parts so far give only as lower bounds.
    lower_bounds: Vec<String>,
}

impl ReportReceiver {
    pub(super) async fn receive(
        &mut self,
        service: &CoordinatorService,
        worker: &str,
        report: ReleaseReport,
    ) {
        let imported = report.runs.iter().filter(|observed| observed.assigned == 0);
        let room = COMPARED_MAX.saturating_sub(self.lower_bounds.len());
        self.lower_bounds
            .extend(imported.filter_map(|observed| Some(observed.run.as_ref()?.run.clone())).take(room));
        let coverage = match self.failure.take() {
            Some(why) => ReportCoverage::Failed(why),
            None if !report.is_last => ReportCoverage::Awaited,
            None if report.is_damaged => ReportCoverage::Failed(
                "its record of private runs is damaged; its log names the file".to_owned(),
            ),
            None => ReportCoverage::Reported {
                since: Some(report.complete_since).filter(|run| !run.is_empty()),
                lower_bounds: std::mem::take(&mut self.lower_bounds),
            },
        };
        self.failure = compare_all(service, worker, report.runs, coverage).await;
    }
}

/// Charges a worker's claims, and then records how much they cover. Returns why they were not all charged.
async fn compare_all(
    service: &CoordinatorService,
    worker: &str,
    claims: Vec<ObservedRounds>,
    mut coverage: ReportCoverage,
) -> Option<String> {
    let (service, worker) = (service.clone(), worker.to_owned());
    let compared = tokio::task::spawn_blocking(move || {
        for claim in claims {
            if let Err(error) = compare(&service, &worker, claim) {
                tracing::warn!(worker, %error, "a worker's report of earlier rounds cannot be recorded");
                coverage = ReportCoverage::Failed(error.to_string());
            }
        }
        let recorded = service.parts.reconciler.record_report(&worker, &coverage);
        let recorded =
            recorded.inspect_err(|error| tracing::error!(worker, %error, "cannot save the reconciliation"));
        if recorded.unwrap_or(true) {
            notify_private_runs(&service);
        }
        if let ReportCoverage::Failed(why) = coverage { Some(why) } else { None }
    });
    compared.await.unwrap_or_else(|error| Some(error.to_string()))
}

/// Lets private runs start although reports are missing. Returns what was missing.
pub(super) async fn override_reconciliation(
    service: &CoordinatorService,
    peer: &RemotePeer,
    reason: &str,
) -> Result<Reconciliation, Status> {
    let subject = format!("reconciliation overridden: {}", checked_reason("an override", reason)?);
    let (service, note) = (service.clone(), audit_note(peer, AuditAction::Restored, subject));
    let overridden = tokio::task::spawn_blocking(move || {
        let before = service.parts.reconciler.status();
        if !service.parts.reconciler.override_wait(note).map_err(store_failed)? {
            return Err(ErrorCode::State
                .status("the privacy ledgers wait for no site, so there is nothing to override"));
        }
        notify_private_runs(&service);
        Ok(before)
    });
    overridden.await.map_err(|error| ErrorCode::Store.status(error.to_string()))?
}

/// Call on a blocking thread.
fn notify_private_runs(service: &CoordinatorService) {
    for run in service.fleet().active_runs() {
        if run.shared.plan.pipeline().is_private() {
            run.send_blocking(ActorCommand::HoldChanged);
        }
    }
}

/// Why a worker's claim was not recorded.
#[derive(Debug, thiserror::Error)]
enum ClaimError {
    #[error("{0}; restart its worker when that is fixed")]
    Store(#[from] StoreError),
    #[error("its report of `{0}` does not describe a private run that this release accepts")]
    Invalid(String),
    #[error(
        "it knows later rounds of `{0}`, which cannot be loaded; repair or delete that run, then restart its worker"
    )]
    SetAside(String),
}

/// Records the rounds that the store lacks, and charges their releases to the ledger. Call on a blocking
/// thread.
fn compare(service: &CoordinatorService, worker: &str, observed: ObservedRounds) -> Result<(), ClaimError> {
    let (store, reconciler) = (&service.parts.store, &service.parts.reconciler);
    let ObservedRounds { run: Some(claimed), incarnation, first, assigned: end } = observed else {
        return Ok(());
    };
    let name = name(&claimed);
    let key = format!("{name} {incarnation} {first} {end}");
    let HeardRun { history, run, rounds, spec, length, .. } = claimed;
    let is_compared = service.compared().get(&key).is_some_and(|compared| rounds <= *compared);
    if is_compared
        || history != store.history()
        || incarnation == reconciler.incarnation()
        || run.parse::<RunId>().is_err()
    {
        return Ok(());
    }
    let context = ClaimContext {
        planned_rounds: RunSpec::from_json(&spec).map_or(0, |spec| spec.rounds),
        assigned: (incarnation != 0).then_some(AssignedRounds { incarnation, first, end }),
        is_id_reused: service
            .fleet()
            .run(&run)
            .is_some_and(|stored| !stored.shared.is_placeholder && is_other_run(&stored.shared.spec, &spec)),
    };
    let mut claim = RoundsClaim { run, name, rounds, payments: None };
    if is_new_claim(store, &claim, context)? {
        claim.payments = payments(&spec, length, rounds.max(end));
        if claim.payments.is_none() && !spec.is_empty() {
            return Err(ClaimError::Invalid(claim.run));
        }
        // The wait must be durable first, because a recorded claim is not detected again.
        reconciler.record_rollback(worker)?;
        // The run must learn of the loss before it uses its noise or client states again, so the claim stays new.
        if let Some(run) = service.fleet().run(&claim.run).filter(super::restart::is_set_aside) {
            match &claim.payments {
                Some([advance, _]) if advance.event.is_some() => return Err(ClaimError::SetAside(claim.run)),
                None if run.shared.is_placeholder => return Ok(()),
                _ => {}
            }
        }
        let note = |lost: &MissingRounds| {
            let (here, ledger) = describe_loss(&claim, lost);
            let outcome = format!("worker {worker} knows {rounds} rounds, but this copy has {here}{ledger}");
            Some(AuditNote::by_coordinator(AuditAction::Restored, claim.run.as_str()).with_outcome(outcome))
        };
        if let Ok(spec) = RunSpec::from_json(&spec) {
            crate::store::projects::save_lost_owner(store, &claim.run, spec::project::project(&spec))?;
        }
        if let Some(lost) = record_claim(store, &claim, context, note)? {
            handle_loss(service, worker, claim, lost)?;
        }
    }
    let mut compared = service.compared();
    if compared.len() >= COMPARED_MAX {
        compared.clear();
    }
    compared.insert(key, rounds);
    Ok(())
}

/// Returns whether a claimed private run differs from the stored run that has its id.
fn is_other_run(stored: &RunSpec, claimed: &str) -> bool {
    let identity = |json: &str| {
        RunSpec::from_json(json).map(|spec| (spec.data.name, spec.seed, spec.rounds, spec.privacy))
    };
    identity(claimed)
        .is_ok_and(|claimed| identity(&stored.to_job_json()).is_ok_and(|stored| stored != claimed))
}

/// Reports newly found missing rounds to their run and to the operator.
fn handle_loss(
    service: &CoordinatorService,
    worker: &str,
    claimed: RoundsClaim,
    lost: MissingRounds,
) -> Result<(), StoreError> {
    let (here, ledger) = describe_loss(&claimed, &lost);
    let (MissingRounds { known, paid }, rounds) = (lost, claimed.rounds);
    let dataset = claimed.payments.as_ref().map(|[payment, _]| payment.dataset.clone());
    let is_correlated = known.is_some() && claimed.payments.is_some_and(|[before, _]| before.event.is_some());
    let run = claimed.run;
    let active = |handle: &RunHandle| handle.shared.id == run && !handle.has_ended();
    if let Some(handle) = service.fleet().run(&run).filter(|handle| is_correlated && active(handle)) {
        // Correlated noise is fixed per round. Reusing it on a different sum would reveal the difference of
        // the two sums.
        let reason = format!(
            "a restored backup lacks rounds that this run has released, and its noise must not be used twice; \
             start a new run from its model: `starling run submit FILE --from {run}`"
        );
        handle.send_blocking(ActorCommand::Machine(Event::failed(reason)));
    }
    if known.is_some()
        && let Some(handle) = service.fleet().run(&run)
    {
        let reason = format!("a backup was restored, and `{worker}` knows later rounds");
        handle.send_blocking(ActorCommand::ResetStates { reason, is_restored: true });
    }
    if let Some(dataset) = dataset.filter(|_| !paid) {
        service.parts.reconciler.record_uncharged(&run, why_uncharged(&dataset))?;
    }
    tracing::warn!(
        run,
        worker,
        "this data directory is an older copy, perhaps a restored backup: a worker knows {rounds} rounds of \
         `{run}`, but this copy has {here}{ledger}. Repeat all revocations made since the copy, and submit \
         missing runs again"
    );
    Ok(())
}

/// Returns the store's number of rounds, and a clause about the ledger if the run is private.
fn describe_loss(claim: &RoundsClaim, lost: &MissingRounds) -> (String, String) {
    let ledger = match claim.payments.as_ref().map(|[payment, _]| &payment.dataset) {
        None => String::new(),
        Some(dataset) if lost.paid => {
            format!("; the privacy ledger of `{dataset}` was charged for the releases that it lacks")
        }
        Some(dataset) => format!("; {}", why_uncharged(dataset)),
    };
    (lost.known.map_or_else(|| "none".to_owned(), |known| known.to_string()), ledger)
}

fn why_uncharged(dataset: &str) -> String {
    format!("the privacy ledger of `{dataset}` lacks its releases and tracks a different kind of guarantee")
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
