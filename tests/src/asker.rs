//! Somebody with a certificate who asks the peers of a decentralised run.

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

/// An awaited answer comes within this time or never.
pub const PATIENCE: Duration = Duration::from_mins(1);

/// Connections of somebody who asks.
#[derive(Debug, Clone)]
pub struct Asker(pub Net);

impl Asker {
    /// Asks with this certificate.
    pub fn new(bundle: &Bundle) -> Self {
        Self(Net::new(bundle, Arc::new(Tcp)).expect("a certificate is enough for a connection"))
    }

    /// A connection to whoever answers at an address.
    pub fn client(&self, at: SocketAddr) -> PeersClient<PacedChannel> {
        self.0.client(&at.to_string(), ConnectionKind::Small).expect("an address is one of a peer")
    }

    /// Status of a peer.
    pub async fn status(&self, at: SocketAddr) -> Result<PeerStatusReply, Status> {
        self.client(at).peer_status(PeerStatusRequest {}).await.map(Response::into_inner)
    }

    /// Asks until the answer is as wanted.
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
