//! Client unlearning at an operator's request: starts a new run without the worker, and retires the old run.
//! The remaining work follows from the stored records, so it continues after a restart.

use super::{
    CoordinatorService, draining,
    initial_model::InitialWeights,
    ledger::{admit_private_run, save_new_owner, save_new_run},
    projects::{check_data_access, check_run_limit},
    run_by_id,
    submit::{PreparedRun, invalid_spec, note_full_disk, prepare, start_run, store_failed},
    visibility::is_known_to,
};
use crate::{
    Clock,
    access::{Action, Caller},
    fleet::{
        Fleet, RunHandle,
        command::{ActorCommand, ReplacementRun},
    },
    machine,
    run::{
        RunContext,
        lifecycle::retrain::{InitialWeightsSource, RecordError, RetrainError, RetrainingPlan},
    },
    store::{ReplacedRun, RunRecord, Store, StoredEvent, audit::AuditAction, newest_model, tombstones},
};
use privacy::{PrivacyJournal, PrivacyUnit};
use proto::{
    event::RunEvent,
    v1::{self, ErrorCode, RunState, RunSummary},
};
use spec::RunSpec;
use std::time::Duration;
use tonic::Status;

/// The delay before a run that is still writing is asked again to retire.
const PAUSE: Duration = Duration::from_secs(1);

/// The reply to the operator, and the new run unless this is a dry run.
type PlannedRetraining = (v1::Retraining, Option<PreparedRun>);

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn refused(error: RetrainError) -> Status {
    let code = if matches!(error, RetrainError::NeverCounted { .. }) {
        ErrorCode::NotFound
    } else {
        ErrorCode::State
    };
    code.status(error.to_string())
}

/// Retrains a run without a worker, or in a dry run only reports what that would involve.
pub(super) async fn forget(
    service: &CoordinatorService,
    caller: &Caller,
    request: v1::ForgetWorkerRequest,
) -> Result<v1::Retraining, Status> {
    if service.parts.stop.is_cancelled() {
        return Err(draining());
    }
    let old = service.run_for(caller, Action::Control, &request.run).await?;
    super::submit::check_loadable(&service.parts, &old)?;
    if old.shared.plan.pipeline().is_analysis() {
        let text = "an analysis cannot be retrained; submit it again without the worker (`cohort.workers`), and delete this run";
        return Err(ErrorCode::State.status(text));
    }
    let _one_at_a_time = service.submission.lock().await;
    let is_over = old.has_ended();
    if is_over && !request.dry_run {
        // Only an ended run needs this check, because an active one is cancelled and frees its slot.
        check_run_limit(&service.parts, &old.shared.spec)?;
    }
    let (planning, asking) = (service.clone(), caller.clone());
    let wanted = request;
    let id = old.shared.id.clone();
    let (mut retraining, prepared) =
        tokio::task::spawn_blocking(move || plan(&planning, &asking, &id, &wanted))
            .await
            .map_err(|error| ErrorCode::Store.status(error.to_string()))?
            .inspect_err(|status| note_full_disk(service, status))?;
    if let Some(prepared) = prepared {
        retraining.replacement = Some(start_retraining(service, caller, prepared, &retraining)?);
    }
    Ok(retraining)
}

/// Plans the retraining and prepares the new run. Call on a blocking thread.
fn plan(
    service: &CoordinatorService,
    caller: &Caller,
    run: &str,
    wanted: &v1::ForgetWorkerRequest,
) -> Result<PlannedRetraining, Status> {
    let runs = service.parts.store.runs().map_err(store_failed)?;
    let record = runs.iter().find(|record| record.id == run);
    let record = record.ok_or_else(|| ErrorCode::NotFound.status("the run is not in the store"))?;
    let worker: String = wanted.worker.chars().take(80).collect();
    let deleted = tombstones(&service.parts.store).map_err(store_failed)?;
    let plan = RetrainingPlan::plan(&runs, &deleted, record, &worker).map_err(refused)?;
    let stale = if wanted.keep { Vec::new() } else { plan.stale().iter().map(ToString::to_string).collect() };
    let (promised_epsilon, epsilon) = privacy_cost(&service.parts, run, &record.spec)?;
    let connected = service.fleet().connected();
    let (mut known, all) = (runs.clone(), runs.len());
    known.retain(|other| is_known_to(&service.fleet().projects, caller, &other.id));
    let mut remains = plan.remaining_traces(&known, wanted.keep);
    remains.extend(
        (known.len() < all).then(|| "possibly runs of other projects, which an operator can list".to_owned()),
    );
    let workers = plan.workers().into_iter().collect::<Vec<_>>();
    let retraining = v1::Retraining {
        run: run.to_owned(),
        worker: worker.clone(),
        first_counted: plan.counted.map(|(first, _)| first),
        last_counted: plan.counted.map(|(_, last)| last),
        from_round: plan.from,
        rounds: record.spec.rounds,
        others: plan.others() as u64,
        deleted: stale,
        remains,
        promised_epsilon,
        epsilon,
        replacement: None,
        absent: workers.iter().filter(|worker| !connected.contains(worker)).cloned().collect(),
        workers,
        patience_s: record.spec.cohort.wait_s(),
    };
    if wanted.dry_run {
        return Ok((retraining, None));
    }
    let (mut record, aggregator) = if plan.from == 0 {
        prepare_from_start(service, &plan)?
    } else {
        (prepare_from_checkpoint(&service.parts.store, record, &plan)?, None)
    };
    let first_weights = std::mem::take(&mut record.history.kept);
    record.history = plan.history(wanted.keep);
    record.history.kept.extend(first_weights);
    Ok((retraining, Some((record, aggregator))))
}

/// Prepares a run that starts from round 0.
fn prepare_from_start(
    service: &CoordinatorService,
    plan: &RetrainingPlan<'_>,
) -> Result<PreparedRun, Status> {
    let first = match plan.initial_weights() {
        InitialWeightsSource::Own => InitialWeights::Own,
        InitialWeightsSource::Kept(record) => InitialWeights::Kept(record),
    };
    prepare(service, plan.spec(), first)
}

/// Prepares a run that continues from a checkpoint of the old one.
fn prepare_from_checkpoint(
    store: &Store,
    old: &RunRecord,
    plan: &RetrainingPlan<'_>,
) -> Result<RunRecord, Status> {
    let state = old.history.kept.get(&plan.from).cloned().unwrap_or_default();
    let then = RunRecord { vectors: state.vectors, ..old.clone() };
    let model = newest_model(store.blobs(), &then).map_err(store_failed)?;
    let model = model.ok_or_else(|| ErrorCode::Store.status("a checkpoint lacks its model"))?;
    let algorithm = old.spec.make_algorithm().map_err(invalid_spec)?;
    let fresh = old
        .spec
        .initial_server_state(algorithm.as_ref(), model.weights, model.buffers)
        .map_err(invalid_spec)?;
    let number = store.next_number().map_err(store_failed)?;
    plan.record(number, fresh, |reset_vectors| store.blobs().put_all(reset_vectors)).map_err(|error| {
        match error {
            RecordError::Spec(error) => invalid_spec(error),
            RecordError::Store(error) => store_failed(error),
        }
    })
}

/// Returns a private run's per-client ε, and the ε that retraining would add to its ledger. Fails if that
/// exceeds the budget.
fn privacy_cost(parts: &RunContext, run: &str, spec: &RunSpec) -> Result<(Option<f64>, Option<f64>), Status> {
    let handle = run_by_id(&parts.fleet, run)?;
    check_data_access(parts, spec)?;
    let Some(aggregator) = handle.shared.privacy.mechanism() else { return Ok((None, None)) };
    admit_private_run(parts, aggregator, spec)?;
    let privacy = aggregator.spec();
    let open = || PrivacyJournal::open(&spec.data.name, privacy.unit(), privacy.adjacency());
    let known = parts.store.journal(&spec.data.name).map_err(store_failed)?;
    let journal = known.map_or_else(open, |journal| (*journal).clone());
    let guaranteed_epsilon =
        aggregator.added_epsilon(&open(), spec.rounds).filter(|_| privacy.unit() == PrivacyUnit::Client);
    Ok((guaranteed_epsilon, aggregator.added_epsilon(&journal, spec.rounds)))
}

/// Persists and starts the new run.
fn start_retraining(
    service: &CoordinatorService,
    caller: &Caller,
    prepared: PreparedRun,
    retraining: &v1::Retraining,
) -> Result<RunSummary, Status> {
    let (record, aggregator) = prepared;
    let now = Clock::unix_ms();
    let store = &service.parts.store;
    let run = retraining.run.clone();
    let worker = retraining.worker.clone();
    let round = retraining.from_round;
    let subject = format!("{run}/{worker}");
    let before = run_by_id(service.fleet(), &run)?.summary.borrow().model_digest.clone();
    let outcome = format!("ok: from round {round} on as {}; model before: {before}", record.id);
    let note = caller.note(AuditAction::Forget, subject);
    let accepted = note.clone().with_outcome(outcome);
    let events = [
        RunEvent::Submitted { name: record.spec.name.clone() },
        RunEvent::TrainedAgain { run, worker, round },
    ];
    let events = (0..).zip(events).map(|(sequence, event)| StoredEvent { sequence, time_ms: now, event });
    save_new_owner(store, caller, &record, None).inspect_err(|status| note_full_disk(service, status))?;
    save_new_run(store, &record, &events.collect::<Vec<_>>(), aggregator.as_deref(), accepted).inspect_err(
        |status| {
            service.parts.access.audit_refusal(&note.with_outcome(status.message()));
            note_full_disk(service, status);
        },
    )?;
    start_run(service, record, aggregator)
}

/// Rejects a request to continue a run that is being, or has been, retrained without a worker.
pub(super) fn check_not_replaced(fleet: &Fleet, run: &RunHandle) -> Result<(), Status> {
    let id = &run.shared.id;
    let has_place = |other: &&RunHandle| {
        let state = other.summary.borrow().state();
        let is_given_up = matches!(state, RunState::Cancelled | RunState::Failed);
        other.shared.replaces.as_ref() == Some(id) && !is_given_up
    };
    let runs = fleet.runs();
    let Some(other) = runs.iter().find(has_place) else { return Ok(()) };
    let by = &other.shared.id;
    let text = format!(
        "run `{id}` is replaced by a retraining without one of its workers; continue with run `{by}`"
    );
    Err(ErrorCode::State.status(text))
}

/// Cancels the replaced run, and deletes its models once the new run has finished. Returns early if the
/// coordinator stops.
pub(super) async fn retire_replaced_run(parts: RunContext, new: RunHandle, replaced: ReplacedRun) {
    tokio::select! {
        biased;
        () = parts.stop.cancelled() => {}
        () = replace(&parts.fleet, new, replaced) => {}
    }
}

async fn replace(fleet: &Fleet, new: RunHandle, replaced: ReplacedRun) {
    let Some(old) = fleet.run(&replaced.run) else { return };
    if !old.has_ended() {
        let command = machine::OperatorCommand::Cancel;
        old.ask(|reply| ActorCommand::Control { command, note: None, reply }).await;
    }
    let mut summary = new.summary.clone();
    let model_digest = loop {
        let (state, digest) = {
            let newest = summary.borrow_and_update();
            (newest.state(), newest.model_digest.clone())
        };
        match state {
            RunState::Finished | RunState::Exhausted => break digest,
            // The retraining was cancelled, so the old models are kept.
            RunState::Cancelled => return,
            _ => {}
        }
        if summary.changed().await.is_err() {
            return;
        }
    };
    let to = ReplacementRun { run: new.shared.id.clone(), model_digest, replaced };
    while old.ask(|reply| ActorCommand::GiveWay { to: to.clone(), reply }).await == Some(false) {
        tokio::time::sleep(PAUSE).await;
    }
}
