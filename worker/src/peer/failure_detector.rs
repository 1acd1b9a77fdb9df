//! Gossip-based failure detection with chitchat (Scuttlebutt with phi-accrual detection).
//!
//! Its datagrams are carried in gRPC calls between peers, so only peers with a certificate can take part. The
//! run's digest is the cluster id. The detector only reports liveness. The membership logic decides on
//! evictions.
//!
//! chitchat is pinned to 0.11, because later versions make the message format private and it could not be
//! sent in these calls. The alternative, foca, has a licence that `deny.toml` does not allow.

use super::{
    net::{ConnectionKind, PeerConnections},
    sender_check::{GossipRejection, SelfReportedAddresses},
};
use anyhow::Context;
use async_trait::async_trait;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable, FailureDetectorConfig,
    Serializable, spawn_chitchat,
    transport::{Socket, Transport},
};
use proto::{digest::Digest, v1};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};
use tokio::{sync::mpsc, time::timeout};

/// Gossip interval. Each peer contacts three others per interval.
const INTERVAL: Duration = Duration::from_millis(500);
/// Phi threshold: a peer counts as dead after this many mean intervals without news.
const PHI: f64 = 10.0;
/// Capacity of the queue of received datagrams.
const QUEUE: usize = 256;
/// Timeout after which an undelivered datagram is dropped.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);

/// A datagram and its sender's address.
pub(super) type Datagram = (SocketAddr, Vec<u8>);

/// The failure detector of one peer.
pub(super) struct FailureDetector {
    handle: ChitchatHandle,
    own_addresses: SelfReportedAddresses,
    me: (String, SocketAddr),
}

/// Queue for datagrams received from other peers.
#[derive(Clone)]
pub(super) struct DatagramInbox {
    queue: mpsc::Sender<Datagram>,
    own_addresses: SelfReportedAddresses,
}

impl DatagramInbox {
    /// Accepts a datagram from the peer whose certificate has this name.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or claims another sender.
    pub(super) fn receive(
        &self,
        name: &str,
        address: SocketAddr,
        datagram: Vec<u8>,
    ) -> Result<(), GossipRejection> {
        self.own_addresses.check(name, address, &datagram)?;
        // Drop the datagram if the queue is full. The protocol tolerates loss.
        let _ = self.queue.try_send((address, datagram));
        Ok(())
    }
}

impl std::fmt::Debug for FailureDetector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FailureDetector")
    }
}

/// Settings of the detector.
pub(super) struct DetectorConfig {
    pub(super) name: String,
    /// Generation number, which increases with each start of the process.
    pub(super) generation: u64,
    pub(super) run: [u8; 32],
    pub(super) address: SocketAddr,
    pub(super) bootstrap: Vec<String>,
}

impl FailureDetector {
    /// Starts the detector and returns it with the inbox for received datagrams.
    pub(super) async fn start(
        peer: DetectorConfig,
        net: PeerConnections,
    ) -> Result<(Self, DatagramInbox), String> {
        let (queue, receiver) = mpsc::channel(QUEUE);
        let me = (peer.name.clone(), peer.address);
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(peer.name, peer.generation, peer.address),
            cluster_id: Digest(peer.run).to_string(),
            gossip_interval: INTERVAL,
            listen_addr: peer.address,
            seed_nodes: peer.bootstrap,
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: PHI,
                initial_interval: INTERVAL,
                dead_node_grace_period: Duration::from_mins(10),
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: Duration::from_mins(10),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let calls = GrpcTransport {
            net,
            run: peer.run.to_vec(),
            own: peer.address,
            datagrams: Mutex::new(Some(receiver)),
        };
        let handle = spawn_chitchat(config, Vec::new(), &calls).await.map_err(|error| error.to_string())?;
        let own_addresses = SelfReportedAddresses::default();
        let inbox = DatagramInbox { queue, own_addresses: own_addresses.clone() };
        Ok((Self { handle, own_addresses, me }, inbox))
    }

    /// Returns the names and addresses of the live peers, including this one.
    pub(super) async fn live(&self) -> BTreeMap<String, SocketAddr> {
        let chitchat = self.handle.chitchat();
        let chitchat = chitchat.lock().await;
        // If a peer has restarted, use its latest generation.
        let mut newest: BTreeMap<String, (u64, SocketAddr)> = BTreeMap::new();
        for id in chitchat.live_nodes() {
            let found = (id.generation_id, id.gossip_advertise_addr);
            let known = newest.entry(id.node_id.to_string()).or_insert(found);
            *known = (*known).max(found);
        }
        let mut live: BTreeMap<String, SocketAddr> =
            newest.into_iter().map(|(name, (_, address))| (name, address)).collect();
        // Gossip about third parties is unauthenticated, so prefer the address that a peer reported itself.
        for (name, address) in &mut live {
            if let Some(known_address) = self.own_addresses.known().get(name) {
                *address = *known_address;
            }
        }
        live.insert(self.me.0.clone(), self.me.1);
        live
    }
}

/// A chitchat transport that sends datagrams as gRPC calls.
struct GrpcTransport {
    net: PeerConnections,
    run: Vec<u8>,
    own: SocketAddr,
    datagrams: Mutex<Option<mpsc::Receiver<Datagram>>>,
}

struct GrpcSocket {
    net: PeerConnections,
    run: Vec<u8>,
    own: SocketAddr,
    datagrams: mpsc::Receiver<Datagram>,
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let receiver = self.datagrams.lock().unwrap_or_else(PoisonError::into_inner).take();
        let receiver = receiver.context("the transport is opened once")?;
        Ok(Box::new(GrpcSocket {
            net: self.net.clone(),
            run: self.run.clone(),
            own: self.own,
            datagrams: receiver,
        }))
    }
}

#[async_trait]
impl Socket for GrpcSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let request = v1::RumourRequest {
            run: self.run.clone(),
            address: self.own.to_string(),
            datagram: message.serialize_to_vec(),
        };
        // Accept any peer at this address, because the expected name is not known here.
        let Ok(mut client) = self.net.connect(None, &to.to_string(), ConnectionKind::Small) else {
            return Ok(());
        };
        // Ignore delivery failures, as for any datagram.
        tokio::spawn(async move { drop(timeout(SEND_TIMEOUT, client.rumour(request)).await) });
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (from, bytes) = self.datagrams.recv().await.context("the peer is stopping")?;
            match ChitchatMessage::deserialize(&mut bytes.as_slice()) {
                Ok(message) => return Ok((from, message)),
                Err(error) => tracing::warn!(%from, %error, "ignoring a malformed gossip message"),
            }
        }
    }
}
