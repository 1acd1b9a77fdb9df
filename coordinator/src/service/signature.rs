//! Signatures of run files. Workers decide whose signature they trust; the coordinator only checks that a signature
//! belongs to its run, so that a mistake is reported to the submitter at once.

use super::{CoordinatorService, store_wait::command_run, submit::invalid_spec};
use crate::{
    access::{Action, Caller},
    fleet::command::ActorCommand,
    store::audit::AuditAction,
};
use causes::{Code, Message};
use identity::SubmitterKey;
use proto::{
    approval::signed_form,
    limits::SIGNED_SPEC_BYTES,
    signature::SignatureTerms,
    v1::{ErrorCode, RunSignature, RunSummary, SignRunRequest},
};
use spec::RunSpec;
use tonic::Status;

/// Rejects a signature that does not belong to this run file.
pub(super) fn check_submission(signature: &RunSignature, run_file: &RunSpec) -> Result<(), Status> {
    if signed_spec(signature)? == signed_form(run_file) {
        return Ok(());
    }
    Err(ErrorCode::Spec.status("the signature belongs to another run file; sign the file that you submit"))
}

/// Adds a signature to a run, or replaces its signature.
pub(super) async fn sign(
    service: &CoordinatorService,
    caller: &Caller,
    request: SignRunRequest,
) -> Result<RunSummary, Status> {
    let run = service.run_for(caller, Action::Control, &request.run).await?;
    let signature = request.signature.ok_or_else(|| ErrorCode::Malformed.status("expected a signature"))?;
    let signed = Box::new(signed_spec(&signature)?);
    let id = &run.shared.id;
    let subject = format!("{id}: signature of {}", signature.key);
    let note = Box::new(caller.note(AuditAction::Submitted, subject));
    let summary = command_run(&run, |reply| ActorCommand::Sign { signature, signed, note, reply }).await?;
    let summary = summary.ok_or_else(|| {
        ErrorCode::Spec.status(format!(
            "the signed file is not the run file of `{id}`; `starling run show {id} --json` prints that as `spec`"
        ))
    })?;
    Ok(summary)
}

/// Verifies a signature and returns the run file that it signs.
fn signed_spec(signature: &RunSignature) -> Result<RunSpec, Status> {
    let RunSignature { spec, key, .. } = signature;
    if spec.len() > SIGNED_SPEC_BYTES {
        return Err(ErrorCode::Spec.status(format!(
            "the signed run file has {} bytes as JSON, and at most {SIGNED_SPEC_BYTES} can be passed on; shorten its \
             schema or its options",
            spec.len()
        )));
    }
    let key: SubmitterKey =
        key.parse().map_err(|error| ErrorCode::Malformed.status(format!("the submitter's key: {error}")))?;
    let terms =
        SignatureTerms::verify(signature, |text, bytes| key.verifies(text, bytes)).ok_or_else(|| {
            let message = Message::new(Code::SignatureMismatch).public("key", key).into_public();
            proto::cause::with_code(ErrorCode::Malformed.status(message.text), Code::SignatureMismatch)
        })?;
    if let Some(expired) = terms.expired(crate::Clock::unix_ms() / 1000) {
        return Err(ErrorCode::Spec.status(format!(
            "the signature expired at {}; check both clocks, or sign with a longer `--valid`",
            page::table::instant(expired)
        )));
    }
    RunSpec::from_json(spec).map_err(invalid_spec)
}
