//! Receives the code that runs deliver, and what sites report about a run's code. The coordinator never unpacks it.

use super::{CoordinatorService, blocking, submit::store_failed};
use crate::{
    access::{Action, Caller},
    fleet::eligibility::has_data_or_model,
    run::RunContext,
    store::{
        audit::AuditAction,
        code::{self, SiteReport},
    },
};
use bundle::Bundle;
use platform::sync::lock;
use proto::{
    code::LOG_BYTES,
    v1::{CodeArchive, ErrorCode, ReleasedLog, RunCode, RunCodeRequest, RunFilter, SiteText, UploadedCode},
};
use spec::RunSpec;
use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};
use tonic::Status;

/// The most uploads that are held for a submission.
const UPLOADS_MAX: usize = 32;
/// The most logs in one reply, which keeps it below the size limit of a message.
const LOGS_MAX: usize = 2_000;

/// Recent uploads, each with the name of its caller and its digest.
#[derive(Debug, Default)]
pub(crate) struct CodeUploads(Mutex<VecDeque<(String, String, Vec<u8>)>>);

impl CodeUploads {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(String, String, Vec<u8>)>> {
        lock(&self.0)
    }
}

/// Serves `UploadCode`.
pub(super) async fn upload(
    service: &CoordinatorService,
    caller: &Caller,
    code: CodeArchive,
) -> Result<UploadedCode, Status> {
    let validate = move |_: &RunContext| {
        Bundle::from_bytes(&code.archive).map_err(|error| ErrorCode::Spec.status(format!("code: {error}")))
    };
    let bundle = blocking(&service.parts, validate).await?;
    let (name, digest) = (caller.name(), bundle.digest().to_owned());
    let mut uploads = service.code_uploads.lock();
    uploads.retain(|(other, known, _)| (other, known) != (&name, &digest));
    uploads.truncate(UPLOADS_MAX - 1);
    uploads.push_front((name, digest.clone(), bundle.bytes().to_vec()));
    Ok(UploadedCode { digest })
}

/// Returns the archive that a run file names. The caller must have uploaded it, or be allowed to read a run that has it,
/// because a digest is no secret.
pub(super) async fn archive_for(
    service: &CoordinatorService,
    caller: &Caller,
    run: &RunSpec,
) -> Result<Option<Vec<u8>>, Status> {
    let Some(digest) = spec::code::digest(run).map(str::to_owned) else { return Ok(None) };
    let name = caller.name();
    let uploaded =
        service.code_uploads.lock().iter().find(|(by, known, _)| *by == name && *known == digest).cloned();
    if let Some((.., archive)) = uploaded {
        return Ok(Some(archive));
    }
    let unknown = super::submit::invalid_key(
        "model.code",
        format!("none of your runs has the code {digest}; give its folder with `--code DIR`"),
    );
    let runs = service.runs_for(caller, Action::Export, &RunFilter::default());
    if !runs.iter().any(|run| run.shared.plan.code_digest() == Some(&digest)) {
        return Err(unknown);
    }
    let stored =
        blocking(&service.parts, move |parts| code::archive(&parts.store, &digest).map_err(store_failed));
    stored.await?.map(Some).ok_or(unknown)
}

/// Stores a new run's code before the run. The caller holds the submission lock, so no deletion removes it meanwhile.
pub(super) fn save(parts: &RunContext, run: &RunSpec, archive: Option<&[u8]>) -> Result<(), Status> {
    let Some((digest, archive)) = spec::code::digest(run).zip(archive) else { return Ok(()) };
    code::save_archive(&parts.store, digest, archive).map_err(store_failed)
}

/// Removes the code of a deleted run, unless another run has it. The caller holds the submission lock.
pub(super) fn remove_if_unused(parts: &RunContext, deleted: &RunSpec) {
    let Some(digest) = spec::code::digest(deleted) else { return };
    // The run file of a run that cannot be loaded is unknown.
    let is_used = parts
        .fleet
        .runs()
        .iter()
        .any(|run| run.shared.is_placeholder || run.shared.plan.code_digest() == Some(digest));
    if !is_used && let Err(error) = code::remove_archive(&parts.store, digest) {
        tracing::warn!(digest, %error, "the code of a deleted run cannot be removed");
    }
}

/// Serves `ReadRunCode`.
pub(super) async fn read(
    service: &CoordinatorService,
    caller: &Caller,
    request: RunCodeRequest,
) -> Result<RunCode, Status> {
    let run = service.run_for(caller, Action::Export, &request.run).await?.shared;
    if request.wants_archive {
        service.parts.access.audit(caller.note(AuditAction::Exported, format!("{}: code", run.id))).await?;
    }
    blocking(&service.parts, move |parts| {
        let digest = spec::code::digest(&run.spec).unwrap_or_default().to_owned();
        let archive = if request.wants_archive {
            code::archive(&parts.store, &digest).map_err(store_failed)?
        } else {
            None
        };
        let reports = |kind, limit| code::reports(&parts.store, kind, &run.id, limit).map_err(store_failed);
        Ok(RunCode {
            run: run.id.clone(),
            digest,
            archive: archive.unwrap_or_default(),
            sites: reports(SiteReport::InstalledCode, usize::MAX)?,
            logs: reports(SiteReport::Log, LOGS_MAX)?,
        })
    })
    .await
}

/// Stores a log from a site that could take part in the run.
pub(super) async fn receive_log(service: &CoordinatorService, site: String, log: ReleasedLog) {
    let parts = &service.parts;
    let run = parts.fleet.run_by_id(&log.run).filter(|run| {
        let is_site = |(name, offers, _): &(String, _, bool)| {
            *name == site && has_data_or_model(&run.shared.spec, offers)
        };
        run.shared.plan.code_digest().is_some()
            && parts.fleet.known_offers(&run.shared.spec).iter().any(is_site)
    });
    let Some(run) = run.filter(|_| log.text.len() <= LOG_BYTES).map(|run| run.shared) else {
        return tracing::warn!(site, "ignoring a log that is too long, or belongs to no run of this site");
    };
    let report = SiteText { site, text: log.text };
    let saved = blocking(parts, move |parts| {
        code::save_report(&parts.store, SiteReport::Log, &run.id, &report).map_err(store_failed)
    });
    if let Err(status) = saved.await {
        tracing::warn!(run = log.run, why = status.message(), "a released log cannot be stored");
    }
}
