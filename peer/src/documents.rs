//! Serves and fetches the documents that are too large or too sensitive for a notice.

use super::{final_model::RunResult, host::PeerHost, net::ConnectionKind, runs::KnownRun};
use proto::{
    limits::CALL,
    v1::{PeerDocumentKind, PeerDocumentRequest},
};
use serde::de::DeserializeOwned;
use site::{JobError, admission::JobKind, gateway::PendingDisclosure};
use spec::names::RunId;
use std::sync::Arc;
use tokio::time::timeout;
use tonic::Status;

pub(crate) async fn fetch<T: DeserializeOwned>(
    host: &PeerHost,
    from: &str,
    run: &RunId,
    kind: PeerDocumentKind,
) -> Result<T, String> {
    let request = PeerDocumentRequest { run: run.to_string(), kind: kind.into() };
    let reply = timeout(CALL, host.client(from, ConnectionKind::Small)?.fetch_document(request)).await;
    let document = reply.map_err(|_| "it does not answer")?.map_err(|status| status.message().to_owned())?;
    serde_json::from_str(&document.get_ref().json).map_err(|error| error.to_string())
}

/// Returns a document as JSON, if the peer `caller` may have it.
pub(crate) async fn serve(
    host: &PeerHost,
    caller: &str,
    request: &PeerDocumentRequest,
) -> Result<String, Status> {
    let run = find_run(host, &request.run)?;
    let together = host
        .active()
        .filter(|active| active.run.id == run.id && host.notices.in_run(&run.id).contains_key(caller));
    let absent = || Status::failed_precondition("this peer has no such document for the caller");
    let json = match request.kind() {
        PeerDocumentKind::Unspecified => return Err(Status::invalid_argument("unknown kind of document")),
        PeerDocumentKind::RunFile => serde_json::to_string(&run.file),
        PeerDocumentKind::Schema => serde_json::to_string(
            &together.ok_or_else(absent)?.shared.view().schema.as_ref().ok_or_else(absent)?,
        ),
        PeerDocumentKind::Description => {
            let spent = together.as_ref().and_then(|active| active.shared.view().spent);
            let (description, contents) =
                together.and_then(|active| active.shared.view().description.clone()).ok_or_else(absent)?;
            let permit = run.gateway.admit(&run.id, 0, &run.spec, JobKind::Schema).map_err(withheld)?;
            let release = PendingDisclosure::statistics(
                &description,
                spent.filter(|_| run.spec.pipeline().is_private()),
            );
            let checked =
                permit.sending_to(format!("peer {caller}")).release(description, release, contents).await;
            serde_json::to_string(&checked.map_err(withheld)?.into_inner())
        }
        PeerDocumentKind::Result => {
            let result = run.read::<RunResult>(RunResult::FILE).ok().flatten();
            serde_json::to_string(&result.filter(|_| has_been_member(host, &run, caller)).ok_or_else(absent)?)
        }
    };
    json.map_err(|error| Status::internal(error.to_string()))
}

pub(crate) fn find_run(host: &PeerHost, id: &str) -> Result<Arc<KnownRun>, Status> {
    id.parse()
        .ok()
        .and_then(|id| host.runs.get(&id))
        .ok_or_else(|| Status::not_found("this peer does not know the run"))
}

/// Returns whether the named peer has ever been a member of a current or finished run.
pub(crate) fn has_been_member(host: &PeerHost, run: &KnownRun, name: &str) -> bool {
    host.active().is_some_and(|active| active.run.id == run.id && active.shared.view().has_been_member(name))
        || run.read::<RunResult>(RunResult::FILE).ok().flatten().is_some_and(|result| {
            result.model.members.contains_key(name) || result.model.missing.contains(name)
        })
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(crate) fn withheld(refusal: JobError) -> Status {
    Status::failed_precondition(refusal.to_string())
}
