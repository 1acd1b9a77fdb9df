//! Submits the run file of an existing run again.

use super::{
    CoordinatorService, blocking,
    initial_model::InitialWeights,
    run_by_id,
    submit::{invalid_spec, submit},
    visibility::is_known_to,
};
use crate::{
    access::{Action, Caller},
    store::{projects::run_file, read_run},
};
use proto::v1::{CopyRunRequest, ErrorCode, RunCopy};
use spec::project::{relabel, to_run_file};
use tonic::Status;

pub(super) async fn copy(
    service: &CoordinatorService,
    caller: &Caller,
    request: CopyRunRequest,
) -> Result<RunCopy, Status> {
    let run = service.run_for(caller, Action::Read, &request.run).await?;
    let id = run.shared.id.clone();
    let read = blocking(&service.parts, {
        let id = id.clone();
        move |parts| Ok((run_file(&parts.store, &id)?, read_run(&parts.store, &id)?))
    });
    let (file, record) = read.await?;
    let Some(record) = record.filter(|record| !record.is_placeholder() || file.is_some()) else {
        return Err(ErrorCode::State.status(run_by_id(service.fleet(), &id)?.summary.borrow().reason.clone()));
    };
    // The file of a run from before 0.2.0 would now get other defaults.
    let is_current = |file: &String| {
        let (stored, read) = (&record.spec, spec::RunSpec::from_toml(file));
        stored.with_stored_defaults() == *stored
            && read.is_ok_and(|read| read.evaluation == stored.evaluation)
    };
    let file = file.filter(|file| record.is_placeholder() || is_current(file));
    let file = file.map_or_else(|| to_run_file(&record.spec), Ok).map_err(invalid_spec)?;
    let keys = [
        ("name", request.name.as_deref()),
        ("project", request.project.as_deref()),
        ("description", request.description.as_deref()),
    ];
    let spec = relabel(&file, &keys, &request.tags).map_err(invalid_spec)?;
    let origin =
        record.history.origin.filter(|origin| is_known_to(&service.fleet().projects, caller, origin));
    let needs_weights = record.is_given && origin.is_none();
    let mut copy = RunCopy { run: None, spec, origin: origin.clone().unwrap_or_default(), needs_weights };
    if request.dry_run {
        return Ok(copy);
    }
    let edit = format!("write its run file with `starling run copy {id} --to FILE`");
    if needs_weights {
        let text = format!("run `{id}` started from given weights; {edit}, and submit that with --weights");
        return Err(ErrorCode::State.status(text));
    }
    if !record.history.without.is_empty() {
        let text = format!("run `{id}` leaves out an unlearned worker; {edit}, and set `cohort.workers`");
        return Err(ErrorCode::State.status(text));
    }
    let first = origin.map_or(InitialWeights::Own, |run| InitialWeights::Run {
        run,
        is_last: !record.history.starts_from_result,
    });
    let mut summary = submit(service, caller, &copy.spec, first, None).await?;
    if record.signature.is_some() {
        summary
            .notes
            .push(format!("the signature of {id} is not copied; use `starling run sign {}`", summary.id));
    }
    copy.run = Some(summary);
    Ok(copy)
}
