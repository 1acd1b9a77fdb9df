//! Accepts a new run: validates its run file, finds its initial model, checks its privacy budget and writes
//! its first record.

use super::{
    CoordinatorService, best_round, blocking,
    cohort_checks::check_connected_workers,
    draining,
    initial_model::{InitialWeights, check_model_to_evaluate, initial_model},
    ledger::{admit_private_run, readmit_private_run, save_new_owner, save_new_run},
    projects::{check_data_access, check_run_limit, project_for},
    run_by_id, server_step,
    signature::check_submission,
    site_check::coordinator_problems,
    store_wait::{check_not_waiting, command_run},
    unlearning::{check_not_replaced, retire_replaced_run},
};
use crate::{
    Clock,
    access::{Action, Caller},
    fleet::{RunHandle, command::ActorCommand},
    private::PrivateAggregator,
    run::{RunActor, RunContext, memory, status::missing_metrics::no_evaluation_warning},
    store::{
        InitialModelError, RunRecord, StoreError, StoredEvent, audit::AuditAction, begin_analysis, begin_run,
    },
    system::{disk, health::HealthComponent},
};
use proto::{
    event::RunEvent,
    v1::{self, ErrorCode, RunSummary},
};
use spec::{
    RunSpec, SpecError,
    plan::{RunPlan, Target, unused_with_schema},
    survey,
};
use std::sync::Arc;
use tonic::Status;

/// A run that is ready to be stored, and its privacy mechanism if it has one.
pub(super) type PreparedRun = (RunRecord, Option<Arc<PrivateAggregator>>);

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn invalid_spec(error: SpecError) -> Status {
    proto::cause::spec_status(&error)
}

/// Refuses a run file because of one key.
pub(super) fn invalid_key(key: &str, detail: impl Into<String>) -> Status {
    invalid_spec(SpecError::new(key, detail))
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn store_failed(error: StoreError) -> Status {
    ErrorCode::Store.status(error.to_string())
}

/// Parses a run file, and checks that the caller may submit it to its project. Also returns a note about its masks.
pub(super) async fn authorised_plan(
    parts: &RunContext,
    caller: &Caller,
    file: &str,
    is_signed: bool,
) -> Result<(RunPlan, Option<String>), Status> {
    let mut spec = RunSpec::from_toml(file).map_err(invalid_spec)?;
    let project = project_for(parts, caller, Action::Submit, spec::project::project(&spec)).await?;
    let masks = super::preferred_masks::apply(parts, &mut spec, is_signed);
    project.check_run(&spec).map_err(invalid_spec)?;
    let limits_ledger = spec.privacy.as_ref().is_some_and(privacy::PrivacySpec::limits_ledger);
    if limits_ledger && !caller.may(Action::Administer, crate::access::Resource::Federation) {
        let why = "this key limits the data set's whole ledger, and so other projects' runs; give this run's own cost as \
                   `run_epsilon`";
        return Err(invalid_key("privacy.epsilon", why));
    }
    spec::private::check_real_delta(&spec).map_err(invalid_spec)?;
    Ok((RunPlan::compile(spec, Target::Coordinator).map_err(invalid_spec)?, masks))
}

/// Compares a run with the connected workers, and returns the notes for the submitter.
fn check_workers(parts: &RunContext, spec: &RunSpec) -> Result<Vec<String>, Status> {
    let fleet = &parts.fleet;
    let checked = fleet.check_model(spec).and_then(|()| fleet.check_relays(spec));
    let mut notes = checked.and_then(|()| check_connected_workers(fleet, spec)).map_err(invalid_spec)?;
    notes.extend(crate::run::joining::expected_sites::invitation_warning(parts, spec));
    Ok(notes)
}

/// Checks a run file as [`submit`] would, without storing anything or asking a site. Returns the notes.
pub(crate) async fn validate(
    service: &CoordinatorService,
    caller: &Caller,
    file: &str,
) -> Result<Vec<String>, Status> {
    let (plan, masks) = authorised_plan(&service.parts, caller, file, false).await?;
    let spec = RunSpec::clone(plan.spec());
    let mut notes = check_workers(&service.parts, &spec)?;
    notes.extend(masks.into_iter().chain(super::cohort_checks::unable_sites(service.fleet(), &plan)));
    check_run_limit(&service.parts, &spec)?;
    super::code::archive_for(service, caller, &spec).await?;
    let problems = blocking(&service.parts, move |parts| {
        Ok(coordinator_problems(parts, &spec, !spec.asks_for_schema()))
    });
    if let Some(problem) = problems.await?.into_iter().next() {
        return Err(ErrorCode::Spec.status(problem.message));
    }
    notes.extend(plan.warnings().iter().map(ToString::to_string));
    Ok(notes)
}

/// Validates a run file and starts the run.
pub(super) async fn submit(
    service: &CoordinatorService,
    caller: &Caller,
    file: &str,
    mut first: InitialWeights,
    signature: Option<v1::RunSignature>,
) -> Result<RunSummary, Status> {
    if service.parts.stop.is_cancelled() {
        return Err(draining());
    }
    let (plan, masks) = authorised_plan(&service.parts, caller, file, signature.is_some()).await?;
    let mut spec = RunSpec::clone(plan.spec());
    if let Some(signature) = &signature {
        check_submission(signature, &spec)?;
    }
    let mut origin = None;
    if let InitialWeights::Run { run: source, .. } = &mut first {
        let run = service.run_for(caller, Action::Export, source).await?;
        source.clone_from(&run.shared.id);
        super::initial_model::inherit_split(&mut spec, &run.shared.spec, signature.is_some())?;
        origin = Some(run.shared);
    }
    let origin = origin.as_ref().map(|run| (run.id.as_str(), &**run.plan.spec()));
    super::initial_model::inherit_personalisation(&mut spec, origin, signature.is_some())?;
    // This is stored, so that the sites receive the model that their approval has announced.
    spec.share_result = spec.share_result.or(spec::selects_result(&spec).then_some(true));
    let _one_at_a_time = service.submission.lock().await;
    // Projects change under the same lock.
    check_data_access(&service.parts, &spec)?;
    let mut notes = check_workers(&service.parts, &spec)?;
    notes.extend(masks.into_iter().chain(super::cohort_checks::unable_sites(service.fleet(), &plan)));
    check_model_to_evaluate(&spec, &first)?;
    notes.extend(super::initial_model::check_schema_of_source(service.fleet(), &spec, &first)?);
    check_run_limit(&service.parts, &spec)?;
    let code = super::code::archive_for(service, caller, &spec).await?;
    let preparing = service.clone();
    let (record, aggregator) = tokio::task::spawn_blocking(move || prepare(&preparing, spec, first))
        .await
        .map_err(|error| ErrorCode::Store.status(error.to_string()))?
        .inspect_err(|status| note_full_disk(service, status))?;
    let record = RunRecord { signature, ..record };
    let event = RunEvent::Submitted { name: record.spec.name.clone() };
    let submitted = StoredEvent { sequence: 0, time_ms: Clock::unix_ms(), event };
    let note = caller.note(AuditAction::Submitted, record.id.as_str());
    super::code::save(&service.parts, &record.spec, code.as_deref())
        .and_then(|()| save_new_owner(&service.parts.store, caller, &record, Some(file)))
        .and_then(|()| save_new_run(&service.parts.store, &record, &[submitted], aggregator.as_deref(), note))
        .inspect_err(|status| note_full_disk(service, status))?;
    service.parts.health.report_healthy(HealthComponent::Store);
    let advice = [record.spec.few_workers_warning(), record.spec.masks_without_noise_warning()]
        .into_iter()
        .flatten()
        .map(str::to_owned);
    let advice = advice.chain(record.spec.measured_schema_warning());
    notes.extend(no_evaluation_warning(&record.spec, service.parts.host.as_ref()));
    notes.extend(advice.chain(plan.weighting_note()));
    let connected = service.fleet().count_selected(&record.spec);
    notes.extend(plan.cohort_warnings(connected.max(plan.fewest_workers())));
    // A run that starts from another one has now inherited its schema.
    let by_schema = record.spec.data.schema.iter().flat_map(|schema| unused_with_schema(plan.spec(), schema));
    notes.extend(
        record.spec.evaluation.best.iter().filter_map(algorithms::evaluation::BestMetric::direction_warning),
    );
    notes.extend(plan.warnings().into_iter().chain(by_schema).map(|unused| unused.to_string()));
    let summary = start_run(service, record, aggregator)?;
    Ok(RunSummary { notes, ..summary })
}

/// Resumes a failed run after its last committed round.
pub(super) async fn resume_failed(
    service: &CoordinatorService,
    caller: &Caller,
    run: &RunHandle,
) -> Result<RunSummary, Status> {
    let _one_at_a_time = service.submission.lock().await;
    check_loadable(&service.parts, run)?;
    check_not_replaced(service.fleet(), run)?;
    check_continuation(&service.parts, &run.shared.spec)?;
    let (parts, failed) = (service.parts.clone(), run.clone());
    let readmitted = tokio::task::spawn_blocking(move || readmit_private_run(&parts, &failed));
    readmitted.await.map_err(|error| ErrorCode::Store.status(error.to_string()))??;
    let note = Box::new(caller.note(AuditAction::Resumed, run.shared.id.as_str()));
    let revived = command_run(run, |reply| ActorCommand::Revive { note, reply }).await?;
    revived.map_err(|why| ErrorCode::State.status(format!("run `{}` {why}", run.shared.id)))
}

/// Adds rounds to a finished run.
pub(super) async fn extend(
    service: &CoordinatorService,
    caller: &Caller,
    request: &v1::ExtendRunRequest,
) -> Result<RunSummary, Status> {
    let run = service.run_for(caller, Action::Control, &request.run).await?;
    let rounds = request.rounds;
    let _one_at_a_time = service.submission.lock().await;
    check_loadable(&service.parts, &run)?;
    check_not_replaced(service.fleet(), &run)?;
    check_continuation(&service.parts, &run.shared.spec)?;
    check_not_waiting(&run)?;
    let unit = if rounds == 1 { "round" } else { "rounds" };
    let subject = format!("{}: {rounds} more {unit}", run.shared.id);
    let note = Box::new(caller.note(AuditAction::Extended, subject));
    let extended = command_run(&run, |reply| ActorCommand::Extend { rounds, note, reply }).await?;
    extended.map_err(|why| ErrorCode::State.status(format!("run `{}` {why}", run.shared.id)))
}

/// Checks that the project of an ended run still allows it, and has room for another active run.
fn check_continuation(parts: &RunContext, spec: &RunSpec) -> Result<(), Status> {
    parts.fleet.projects.project_of(spec).check_run(spec).map_err(invalid_spec)?;
    check_run_limit(parts, spec)
}

/// If the error indicates a full disk, reports the store as unhealthy until more space is free.
pub(super) fn note_full_disk(service: &CoordinatorService, status: &Status) {
    let health = &service.parts.health;
    if !disk::is_full(status.message()) || !health.is_working(HealthComponent::Store) {
        return;
    }
    health.report_failure(HealthComponent::Store, status.message());
    let waiting = disk::wait_for_free_space(
        service.parts.store.folder().to_owned(),
        health.clone(),
        service.parts.stop.clone(),
    );
    service.tasks.spawn(waiting);
}

/// Rejects a run whose model cannot be loaded for more training. The memory limit may have fallen since it ended.
pub(super) fn check_loadable(parts: &RunContext, run: &RunHandle) -> Result<(), Status> {
    if run.shared.is_placeholder {
        return Err(ErrorCode::State.status(run.summary.borrow().reason.clone()));
    }
    Ok(memory::check_stored(run.shared.length, &run.shared.spec, parts)?)
}

/// Builds a new run's record and stores its initial model. Call on a blocking thread.
pub(super) fn prepare(
    service: &CoordinatorService,
    mut spec: RunSpec,
    first: InitialWeights,
) -> Result<PreparedRun, Status> {
    if let InitialWeights::Run { run, .. } = &first
        && (spec.asks_for_schema() || survey::is_pending(&spec))
    {
        // Reuse the source run's schema, so that the model's inputs keep their meaning.
        let trained = run_by_id(service.fleet(), run)?.shared.spec.data.schema.clone();
        spec.data.schema = trained.or(spec.data.schema);
        if survey::has_survey(&spec) {
            spec.check().map_err(invalid_spec)?;
        }
    }
    if spec.pipeline().is_analysis() {
        return prepare_analysis(service, spec, &first);
    }
    best_round::check(&spec, service.parts.host.as_ref())?;
    server_step::check(&spec, service.parts.host.as_ref())?;
    let is_given = !matches!(first, InitialWeights::Own);
    let origin = if let InitialWeights::Run { run, .. } = &first { Some(run.clone()) } else { None };
    let starts_from_result = matches!(first, InitialWeights::Run { is_last: false, .. });
    let first = initial_model(service, &spec, first)?;
    let length = first.as_ref().map_or(0, |first| first.weights.len());
    memory::check_memory(length, &spec, &service.parts)?;
    let aggregator = privacy_mechanism(&spec, length).map_err(invalid_spec)?;
    let privacy = aggregator
        .as_ref()
        .map(|aggregator| admit_private_run(&service.parts, aggregator, &spec))
        .transpose()?;
    let number = service.parts.store.next_number().map_err(store_failed)?;
    let mut record = RunRecord { privacy, is_given, ..RunRecord::accepted(number, spec) };
    (record.history.origin, record.history.starts_from_result) = (origin, starts_from_result);
    if let Some(first) = first {
        begin_run(service.parts.store.blobs(), &mut record, first).map_err(cannot_begin)?;
    }
    Ok((record, aggregator.map(Arc::new)))
}

/// Builds the record of a new analysis, and stores its first question if the run file has a schema.
fn prepare_analysis(
    service: &CoordinatorService,
    spec: RunSpec,
    first: &InitialWeights,
) -> Result<PreparedRun, Status> {
    if !matches!(first, InitialWeights::Own) {
        return Err(
            ErrorCode::Spec.status("an analysis has no initial weights; leave `--weights` and `--from` out")
        );
    }
    let aggregator = privacy_mechanism(&spec, 0).map_err(invalid_spec)?;
    let privacy = aggregator
        .as_ref()
        .map(|aggregator| admit_private_run(&service.parts, aggregator, &spec))
        .transpose()?;
    let number = service.parts.store.next_number().map_err(store_failed)?;
    let mut record = RunRecord { privacy, ..RunRecord::accepted(number, spec) };
    if survey::final_schema(&record.spec).is_some() {
        begin_analysis(service.parts.store.blobs(), &mut record, &[]).map_err(cannot_begin)?;
    }
    Ok((record, aggregator.map(Arc::new)))
}

/// Returns the privacy mechanism of a validated run whose model has `length` parameters.
pub(super) fn privacy_mechanism(
    spec: &RunSpec,
    length: usize,
) -> Result<Option<PrivateAggregator>, SpecError> {
    PrivateAggregator::from_plan(&RunPlan::from_validated(spec.clone(), Target::Coordinator)?, length)
}

fn cannot_begin(error: InitialModelError) -> Status {
    match error {
        InitialModelError::Spec(error) => invalid_spec(error),
        InitialModelError::Store(error) => store_failed(error),
    }
}

pub(super) fn start_run(
    service: &CoordinatorService,
    record: RunRecord,
    aggregator: Option<Arc<PrivateAggregator>>,
) -> Result<RunSummary, Status> {
    let id = record.id.clone();
    let vectors = record.digests();
    let replaced = record.history.replaces.clone();
    let (actor, handle) = RunActor::new(service.parts.clone(), record, aggregator)
        .map_err(|error| ErrorCode::Spec.status(error.to_string()))?;
    let summary = handle.summary.borrow().clone();
    service.fleet().add_run(handle.clone());
    service.fleet().keep_vectors(&id, vectors);
    service.tasks.spawn(actor.run());
    if let Some(replaced) = replaced {
        service.tasks.spawn(retire_replaced_run(service.parts.clone(), handle, replaced));
    }
    Ok(summary)
}
