//! The `starling.v1.Access` service: certificates, join tokens, revocation and the audit log.

use super::{CoordinatorService, draining, peer_of};
use crate::{
    access::{AccessControl, create_link, exchange_token, revocation},
    fleet::{
        Fleet,
        command::ActorCommand,
        last_seen::{dismiss, known_workers},
    },
    store::audit,
};
use futures::Stream;
use proto::v1::{self, ErrorCode, access_server::Access as AccessService};
use std::{pin::Pin, sync::Arc};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// The number of audit entries read at a time.
const PAGE: usize = 256;

/// Has the active runs of a submitter repeat their offers, which say whether the submitter is revoked. Returns their ids.
fn renew_offers(fleet: &Fleet, submitter: &str) -> Vec<String> {
    let mut runs = fleet.active_runs();
    runs.retain(|run| !run.has_ended() && fleet.projects.owner(&run.shared.id).submitter == submitter);
    for run in &runs {
        run.send_blocking(ActorCommand::SubmitterChanged);
    }
    runs.iter().map(|run| run.shared.id.clone()).collect()
}

#[tonic::async_trait]
impl AccessService for CoordinatorService {
    type ReadAuditStream = Pin<Box<dyn Stream<Item = Result<v1::AuditEntry, Status>> + Send>>;

    async fn enrol(&self, request: Request<v1::EnrolRequest>) -> Result<Response<v1::Certificate>, Status> {
        if self.parts.stop.is_cancelled() {
            return Err(draining());
        }
        decide(&self.parts.access, request, AccessControl::enrol).await
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::Certificate>, Status> {
        decide(&self.parts.access, request, AccessControl::renew).await
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::JoinToken>, Status> {
        decide(&self.parts.access, request, AccessControl::create_token).await
    }

    async fn list_identities(
        &self,
        request: Request<v1::ListIdentitiesRequest>,
    ) -> Result<Response<v1::IdentityList>, Status> {
        decide(&self.parts.access, request, |access, _, request| {
            let mut list = revocation::identities(access)?;
            request.page.clone().unwrap_or_default().apply_to_identities(&mut list);
            Ok(list)
        })
        .await
    }

    async fn revoke_identity(
        &self,
        request: Request<v1::RevokeIdentityRequest>,
    ) -> Result<Response<v1::IdentitySummary>, Status> {
        let (fleet, store) = (Arc::clone(&self.parts.fleet), Arc::clone(&self.parts.store));
        decide(&self.parts.access, request, move |access, peer, request| {
            let mut revoked = revocation::revoke(access, peer, request, &known_workers(&fleet))?;
            if request.role() == v1::Role::Worker {
                // A site behind a relay has a session, but no connection of its own.
                let was_relayed =
                    fleet.is_relayed(&request.name) && fleet.session_number(&request.name).is_some();
                revoked.connections += u32::from(was_relayed);
                dismiss(&fleet, &store, &request.name)?;
            }
            let runs = renew_offers(&fleet, &revocation::audit_name(&revoked)?);
            revoked.warnings.extend(runs.iter().map(|run| {
                format!(
                    "their run {run} has not ended, and can still use the sites' data and budgets; stop it with `starling run \
                     cancel {run}`"
                )
            }));
            Ok(revoked)
        })
        .await
    }

    async fn restore_identity(
        &self,
        request: Request<v1::RevokeIdentityRequest>,
    ) -> Result<Response<v1::IdentitySummary>, Status> {
        let fleet = Arc::clone(&self.parts.fleet);
        decide(&self.parts.access, request, move |access, peer, request| {
            let restored = revocation::restore(access, peer, request)?;
            renew_offers(&fleet, &revocation::audit_name(&restored)?);
            Ok(restored)
        })
        .await
    }

    async fn read_sign_in_settings(
        &self,
        _: Request<v1::ReadSignInSettingsRequest>,
    ) -> Result<Response<v1::SignInSettings>, Status> {
        self.parts.access.sign_in.settings().map(Response::new)
    }

    async fn sign_in(
        &self,
        request: Request<v1::SignInRequest>,
    ) -> Result<Response<v1::SignInReply>, Status> {
        let address = peer_of(&request)?.address;
        exchange_token(&self.parts.access, address, request.into_inner()).await.map(Response::new)
    }

    async fn create_sign_in_link(
        &self,
        request: Request<v1::CreateSignInLinkRequest>,
    ) -> Result<Response<v1::SignInLink>, Status> {
        create_link(&self.parts.access, &peer_of(&request)?).await.map(Response::new)
    }

    async fn read_audit(
        &self,
        request: Request<v1::ReadAuditRequest>,
    ) -> Result<Response<Self::ReadAuditStream>, Status> {
        let mut from = request.into_inner().from;
        let store = Arc::clone(&self.parts.store);
        let (sender, entries) = mpsc::channel(PAGE);
        tokio::task::spawn_blocking(move || {
            loop {
                let page = match store.access().audit(from, PAGE) {
                    Ok(page) => page,
                    Err(error) => return drop(sender.blocking_send(Err(error.into()))),
                };
                let last = page.len() < PAGE;
                for (sequence, body) in page {
                    from = sequence + 1;
                    let digest = audit::digest(&body);
                    if sender.blocking_send(Ok(v1::AuditEntry { sequence, body, digest })).is_err() {
                        return;
                    }
                }
                if last {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(entries))))
    }
}

/// Runs an access operation on a blocking thread, because each one writes to disk.
async fn decide<Q: Send + 'static, A: Send + 'static>(
    access: &Arc<AccessControl>,
    request: Request<Q>,
    decide: impl FnOnce(&AccessControl, &crate::access::transport::RemotePeer, &Q) -> Result<A, Status>
    + Send
    + 'static,
) -> Result<Response<A>, Status> {
    let peer = peer_of(&request)?;
    let access = Arc::clone(access);
    let request = request.into_inner();
    tokio::task::spawn_blocking(move || decide(&access, &peer, &request))
        .await
        .map_err(|error| ErrorCode::Store.status(error.to_string()))?
        .map(Response::new)
}
