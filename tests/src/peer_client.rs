//! An authenticated test client for querying the peers of a decentralised run.

use identity::{IdentityBundle, TcpDialer};
use peer::{ConnectionKind, PeerConnections};
use proto::{
    pacing::PacedChannel,
    v1::{PeerStatusReply, PeerStatusRequest, peers_client::PeersClient},
};
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Response, Status};

/// Timeout for a peer to reach an expected status.
pub const STATUS_TIMEOUT: Duration = Duration::from_mins(1);

/// Opens authenticated connections to peers.
#[derive(Debug, Clone)]
pub struct PeerStatusClient(pub PeerConnections);

impl PeerStatusClient {
    /// Creates a client that authenticates with `bundle`.
    pub fn new(bundle: &IdentityBundle) -> Self {
        Self(
            PeerConnections::new(bundle, Arc::new(TcpDialer))
                .expect("a certificate is enough for a connection"),
        )
    }

    /// Returns a gRPC client for the peer at `at`.
    pub fn client(&self, at: SocketAddr) -> PeersClient<PacedChannel> {
        self.0.connect(None, &at.to_string(), ConnectionKind::Small).expect("an address is one of a peer")
    }

    /// Fetches a peer's status.
    pub async fn status(&self, at: SocketAddr) -> Result<PeerStatusReply, Status> {
        self.client(at).peer_status(PeerStatusRequest {}).await.map(Response::into_inner)
    }

    /// Polls a peer until its status satisfies `wanted`.
    pub async fn wait_for_status(
        &self,
        at: SocketAddr,
        wanted: impl Fn(&PeerStatusReply) -> bool,
    ) -> PeerStatusReply {
        let started = Instant::now();
        loop {
            match self.status(at).await {
                Ok(status) if wanted(&status) => return status,
                status => assert!(started.elapsed() < STATUS_TIMEOUT, "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
