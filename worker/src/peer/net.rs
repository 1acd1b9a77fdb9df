//! TLS connections to peers that have a certificate from the same authority.
//!
//! Control messages and vectors use separate connections, so that a full flow-control window never delays a
//! control message.
//!
//! A certificate contains the authority, role and name. Its host name is always `peer.starling`, because peer
//! addresses change. A peer's id is the hash of its name.

use identity::{
    Connector, CurrentCertificate, Dial, IdentityBundle, IdentityError, PEER_HOST, Role, SharedRevocations,
};
use proto::{current::peers_client::PeersClient, limits, pacing::PacedChannel};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tonic::transport::Endpoint;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of cached connections. Addresses come from other peers, so fake ones must not accumulate.
const MAX_CONNECTIONS: usize = 4_096;

/// Purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Small control messages.
    Small,
    /// Vector transfers.
    Vectors,
}

/// Error in setting up a connection to a peer.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The local bundle's key, certificate and authority do not match.
    #[error("{0}")]
    Bundle(IdentityError),
    /// The address is not HOST:PORT.
    #[error("{0}")]
    Address(tonic::transport::Error),
}

/// Cache key: the address, the connection kind and the name that the remote certificate must have.
type ConnectionKey = (String, ConnectionKind, Option<String>);

/// Connections to peers, opened when they are first used.
#[derive(Debug, Clone)]
pub struct PeerConnections {
    connector: Connector,
    known: Arc<Mutex<BTreeMap<ConnectionKey, PacedChannel>>>,
}

impl PeerConnections {
    /// Creates a connection pool that authenticates with `bundle`, as a peer or an operator.
    ///
    /// # Errors
    /// Fails if the bundle cannot be used.
    pub fn new(bundle: &IdentityBundle, dial: Arc<dyn Dial>) -> Result<Self, NetError> {
        let tls =
            CurrentCertificate::new(bundle).and_then(|current| identity::client(current, bundle.authority()));
        let tls = tls.map_err(NetError::Bundle)?;
        let connector = Connector::new(dial, Some(tls)).with_server_name(PEER_HOST);
        Ok(Self { connector, known: Arc::default() })
    }

    /// Refuses connections to peers with revoked certificates.
    #[must_use]
    pub fn except(self, revoked: SharedRevocations) -> Self {
        Self { connector: self.connector.with_revocations(revoked), ..self }
    }

    /// Returns a client of the current protocol for `HOST:PORT`. With a `name`, it accepts only that peer, because an
    /// address learned through gossip may belong to another one.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    #[doc(hidden)]
    pub fn connect(
        &self,
        name: Option<&str>,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, NetError> {
        self.channel(name, address, connection_kind).map(client)
    }

    pub(crate) fn channel(
        &self,
        name: Option<&str>,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PacedChannel, NetError> {
        let key = (address.to_owned(), connection_kind, name.map(str::to_owned));
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = known.get(&key) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).map_err(NetError::Address)?;
        let mut endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(limits::SILENCE)
            .keep_alive_timeout(if connection_kind == ConnectionKind::Vectors {
                limits::PONG
            } else {
                limits::SILENCE
            });
        if connection_kind == ConnectionKind::Vectors {
            endpoint = endpoint
                .initial_stream_window_size(limits::WINDOW_BYTES)
                .initial_connection_window_size(limits::WINDOW_BYTES);
        }
        let mut connector = self.connector.clone();
        if let Some(name) = name {
            connector = connector.with_expected_identity(Role::Peer, name);
        }
        let channel = PacedChannel::from(endpoint.connect_with_connector_lazy(connector));
        if known.len() >= MAX_CONNECTIONS {
            known.clear();
        }
        known.insert(key, channel.clone());
        Ok(channel)
    }
}

fn client(channel: PacedChannel) -> PeersClient<PacedChannel> {
    PeersClient::new(channel)
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES)
}
