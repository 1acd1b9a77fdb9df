//! The gRPC service through which authenticated callers open links and tunnels.

use super::{
    link,
    router::{Direction, Router},
    tunnel,
};
use crate::listen::caller;
use futures::{StreamExt, stream::BoxStream};
use identity::{Identity, Role, SharedRevocations};
use platform::sync::lock;
use proto::{
    limits,
    v1::{LinkMessage, TunnelFrame, peer_routing_server::PeerRouting, tunnel_frame::Body},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of links and tunnels that one identity holds open. It includes the tunnels that it forwards.
pub(super) const STREAMS_PER_CALLER: usize = 4_096;

/// Serves `starling.v1.PeerRouting`.
pub(crate) struct RoutingService {
    router: Arc<Router>,
    revoked: SharedRevocations,
    slots: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl RoutingService {
    pub(super) fn new(router: Arc<Router>, revoked: SharedRevocations) -> Self {
        Self { router, revoked, slots: Mutex::default() }
    }

    fn admit<T>(
        &self,
        request: &Request<T>,
        roles: &[Role],
    ) -> Result<(Arc<Identity>, OwnedSemaphorePermit), Status> {
        let who = caller(request)?;
        self.revoked.check(&who).map_err(|why| Status::unauthenticated(why.to_string()))?;
        if !roles.contains(&who.role) {
            return Err(Status::permission_denied(format!("not for {who}")));
        }
        let mut slots = lock(&self.slots);
        let slots =
            slots.entry(who.to_string()).or_insert_with(|| Arc::new(Semaphore::new(STREAMS_PER_CALLER)));
        let full =
            |_| Status::resource_exhausted(format!("{who} already has {STREAMS_PER_CALLER} tunnels here"));
        let slot = Arc::clone(slots).try_acquire_owned().map_err(full)?;
        Ok((who, slot))
    }
}

#[tonic::async_trait]
impl PeerRouting for RoutingService {
    type LinkStream = BoxStream<'static, Result<LinkMessage, Status>>;
    type TunnelStream = BoxStream<'static, Result<TunnelFrame, Status>>;

    async fn link(
        &self,
        request: Request<Streaming<LinkMessage>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let (who, slot) = self.admit(&request, &[Role::Peer])?;
        let (queue, outgoing) = mpsc::channel(link::QUEUE);
        let router = Arc::clone(&self.router);
        self.router.spawn(async move {
            link::run(&router, &who.name, Direction::Inbound(queue.clone()), queue, request.into_inner())
                .await;
            drop(slot);
        });
        Ok(Response::new(ReceiverStream::new(outgoing).map(Ok).boxed()))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelFrame>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let (who, slot) = self.admit(&request, &[Role::Peer, Role::Operator, Role::Observer])?;
        let mut frames = request.into_inner();
        let first = timeout(limits::HANDSHAKE, frames.message()).await;
        let first =
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first frame"))??;
        let socket = match first.and_then(|frame| frame.body) {
            Some(Body::Open(request)) => {
                self.router.forward(request).await.map_err(|error| Status::unavailable(error.to_string()))?
            }
            Some(Body::Callback(id)) if who.role == Role::Peer => self
                .router
                .accept_callback(&who.name, id)
                .ok_or_else(|| Status::not_found("no such callback is awaited"))?,
            _ => return Err(Status::invalid_argument("expected a destination or a peer's callback")),
        };
        let (reader, writer) = tokio::io::split(socket);
        self.router.spawn(async move {
            tunnel::write_frames(frames, writer).await;
            drop(slot);
        });
        let stopped = self.router.stop.clone().cancelled_owned();
        Ok(Response::new(tunnel::read_frames(reader).take_until(stopped).map(Ok).boxed()))
    }
}
