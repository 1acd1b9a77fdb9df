//! An authenticated test client for querying the peers of a decentralised run.

use identity::{Bundle, Tcp};
use proto::{
    line::PacedChannel,
    v1::{PeerStatusReply, PeerStatusRequest, peers_client::PeersClient},
};
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Response, Status};
use worker::peer::{ConnectionKind, Net};

/// Timeout for a peer to reach an expected status.
pub const PATIENCE: Duration = Duration::from_mins(1);

/// Opens authenticated connections to peers.
#[derive(Debug, Clone)]
pub struct Asker(pub Net);

impl Asker {
    /// Creates a client that authenticates with `bundle`.
    pub fn new(bundle: &Bundle) -> Self {
        Self(Net::new(bundle, Arc::new(Tcp)).expect("a certificate is enough for a connection"))
    }

    /// Returns a gRPC client for the peer at `at`.
    pub fn client(&self, at: SocketAddr) -> PeersClient<PacedChannel> {
        self.0.client(&at.to_string(), ConnectionKind::Small).expect("an address is one of a peer")
    }

    /// Fetches a peer's status.
    pub async fn status(&self, at: SocketAddr) -> Result<PeerStatusReply, Status> {
        self.client(at).peer_status(PeerStatusRequest {}).await.map(Response::into_inner)
    }

    /// Polls a peer until its status satisfies `wanted`.
    pub async fn until(&self, at: SocketAddr, wanted: impl Fn(&PeerStatusReply) -> bool) -> PeerStatusReply {
        let began = Instant::now();
        loop {
            match self.status(at).await {
                Ok(status) if wanted(&status) => return status,
                status => assert!(began.elapsed() < PATIENCE, "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
