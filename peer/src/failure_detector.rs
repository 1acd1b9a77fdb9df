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
use platform::sync::lock;
use proto::{digest::Digest, v1};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Mutex,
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

/// The only seed that chitchat is given. It stands for the bootstrap addresses and all connected members, because
/// chitchat's own list is fixed and needs local DNS.
const ANY_SEED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// Number of peers that get a datagram whose address stands for several. They take turns.
const FAN_OUT: usize = 3;

/// A datagram with its sender's name and address.
type Datagram = (String, SocketAddr, Vec<u8>);

/// The failure detector of one peer.
pub(crate) struct FailureDetector {
    handle: ChitchatHandle,
    own_addresses: SelfReportedAddresses,
    me: (String, SocketAddr),
}

/// Queue for datagrams received from other peers.
#[derive(Clone)]
pub(crate) struct DatagramInbox {
    queue: mpsc::Sender<Datagram>,
    own_addresses: SelfReportedAddresses,
}

impl DatagramInbox {
    /// Accepts a datagram from the peer whose certificate has this name.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or claims another sender.
    pub(crate) fn receive(
        &self,
        name: &str,
        address: SocketAddr,
        datagram: Vec<u8>,
    ) -> Result<(), GossipRejection> {
        self.own_addresses.check(name, address, &datagram)?;
        // Drop the datagram if the queue is full. The protocol tolerates loss.
        let _ = self.queue.try_send((name.to_owned(), address, datagram));
        Ok(())
    }
}

impl std::fmt::Debug for FailureDetector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FailureDetector")
    }
}

impl Drop for FailureDetector {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Settings of the detector.
pub(crate) struct DetectorConfig {
    pub(crate) name: String,
    /// Generation number, which increases with each start of the process.
    pub(crate) generation: u64,
    pub(crate) run: [u8; 32],
    pub(crate) address: SocketAddr,
    pub(crate) bootstrap: Vec<String>,
}

impl FailureDetector {
    /// Starts the detector and returns it with the inbox for received datagrams.
    pub(crate) async fn start(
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
            seed_nodes: vec![ANY_SEED.to_string()],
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
        let calls = GrpcTransport(Mutex::new(Some(GrpcSocket {
            net,
            run: peer.run.to_vec(),
            own: peer.address,
            bootstrap: peer.bootstrap,
            datagrams: receiver,
            last_sender: None,
            turns: BTreeMap::new(),
        })));
        let handle = spawn_chitchat(config, Vec::new(), &calls).await.map_err(|error| error.to_string())?;
        let own_addresses = SelfReportedAddresses::default();
        let inbox = DatagramInbox { queue, own_addresses: own_addresses.clone() };
        Ok((Self { handle, own_addresses, me }, inbox))
    }

    /// Returns the names and addresses of the live peers, including this one.
    pub(crate) async fn live(&self) -> BTreeMap<String, SocketAddr> {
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
            if let Some((_, known_address)) = self.own_addresses.known().get(name) {
                *address = *known_address;
            }
        }
        live.insert(self.me.0.clone(), self.me.1);
        live
    }
}

/// A chitchat transport that sends datagrams as gRPC calls.
struct GrpcTransport(Mutex<Option<GrpcSocket>>);

struct GrpcSocket {
    net: PeerConnections,
    run: Vec<u8>,
    own: SocketAddr,
    bootstrap: Vec<String>,
    datagrams: mpsc::Receiver<Datagram>,
    /// chitchat replies to a datagram before it receives the next, so each reply is for this peer.
    last_sender: Option<String>,
    /// Index of the first recipient, for each address that stands for more than [`FAN_OUT`] peers.
    turns: BTreeMap<SocketAddr, usize>,
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = lock(&self.0).take();
        Ok(Box::new(socket.context("the transport is opened once")?))
    }
}

impl GrpcSocket {
    /// Returns the names, where known, and the addresses of a message's recipients. An address alone does not identify
    /// a peer, because peers in different private networks can have the same one.
    fn recipients(&mut self, to: SocketAddr, message: &ChitchatMessage) -> Vec<(Option<String>, String)> {
        let address = to.to_string();
        if !matches!(message, ChitchatMessage::Syn { .. }) {
            return vec![(self.last_sender.clone(), address)];
        }
        let members = self.net.members().into_iter().filter(|(_, known)| to == ANY_SEED || *known == address);
        let mut recipients: Vec<_> = members.map(|(name, known)| (Some(name), known)).collect();
        let seeds: Vec<_> = self.bootstrap.iter().flat_map(|name| self.net.resolved(name)).collect();
        // A route may not have arrived yet, so accept any peer at an address that no member has.
        for unnamed in if to == ANY_SEED { &seeds[..] } else { std::slice::from_ref(&address) } {
            if *unnamed != self.own.to_string() && recipients.iter().all(|(_, known)| known != unnamed) {
                recipients.push((None, unnamed.clone()));
            }
        }
        if recipients.len() > FAN_OUT {
            let turn = self.turns.entry(to).or_default();
            *turn = (*turn + FAN_OUT) % recipients.len();
            recipients.rotate_left(*turn);
            recipients.truncate(FAN_OUT);
        }
        recipients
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
        for (name, address) in self.recipients(to, &message) {
            let Ok(mut client) = self.net.connect(name.as_deref(), &address, ConnectionKind::Small) else {
                continue;
            };
            let request = request.clone();
            // Ignore delivery failures, as for any datagram.
            tokio::spawn(async move { drop(timeout(SEND_TIMEOUT, client.rumour(request)).await) });
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (name, from, bytes) = self.datagrams.recv().await.context("the peer is stopping")?;
            self.last_sender = Some(name);
            match ChitchatMessage::deserialize(&mut bytes.as_slice()) {
                Ok(message) => return Ok((from, message)),
                Err(error) => tracing::warn!(%from, %error, "ignoring a malformed gossip message"),
            }
        }
    }
}
