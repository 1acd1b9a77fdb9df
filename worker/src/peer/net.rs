//! Connections from one peer to another: TLS to whoever shows a peer's certificate of the same authority, one
//! connection for small things and one for vectors, so that a full window never delays a small thing.
//!
//! Certificates name authority, role and name, and `peer.starling` as the host, because peers move. A peer's
//! id is the hash of its name.

use identity::{Bundle, Connector, Current, Dial, IdentityError, PEER_HOST, Revoked, Role};
use proto::{limits, line::PacedChannel, v1::peers_client::PeersClient};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tonic::transport::Endpoint;

/// Connecting may take so long.
const CONNECT: Duration = Duration::from_secs(5);

/// Connections that are kept. Addresses are told by others: made-up ones must not pile up.
const KEPT: usize = 4_096;

/// Purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Small messages.
    Small,
    /// Vectors.
    Vectors,
}

/// Why a connection to a peer cannot be prepared.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// Key, certificate and authority of the own bundle do not belong together.
    #[error("{0}")]
    Bundle(IdentityError),
    /// The address is not HOST:PORT.
    #[error("{0}")]
    Address(tonic::transport::Error),
}

/// Address, purpose, and the name that the other end must show.
type Key = (String, ConnectionKind, Option<String>);

/// Connections to peers, opened when they are first used.
#[derive(Debug, Clone)]
pub struct Net {
    connector: Connector,
    known: Arc<Mutex<BTreeMap<Key, PacedChannel>>>,
}

impl Net {
    /// Connects as the holder of a bundle: a peer, or an operator who asks peers.
    ///
    /// # Errors
    /// If the bundle cannot be used.
    pub fn new(bundle: &Bundle, dial: Arc<dyn Dial>) -> Result<Self, NetError> {
        let tls = Current::new(bundle).and_then(|current| identity::client(current, bundle.authority()));
        let tls = tls.map_err(NetError::Bundle)?;
        let connector = Connector::new(dial, Some(tls)).named(PEER_HOST);
        Ok(Self { connector, known: Arc::default() })
    }

    /// Refuses connections to everybody whose certificate was revoked.
    #[must_use]
    pub fn except(self, revoked: Revoked) -> Self {
        Self { connector: self.connector.except(revoked), ..self }
    }

    /// A client for whichever peer is at HOST:PORT.
    ///
    /// # Errors
    /// If that is no address.
    pub fn client(
        &self,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, NetError> {
        self.open(self.connector.clone(), (address.to_owned(), connection_kind, None))
    }

    /// A client for the peer of that name at HOST:PORT: where an address came by a rumour, somebody else
    /// who answers there must not be taken for it.
    ///
    /// # Errors
    /// If that is no address.
    pub fn client_of(
        &self,
        name: &str,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, NetError> {
        let connector = self.connector.clone().to(Role::Peer, name);
        self.open(connector, (address.to_owned(), connection_kind, Some(name.to_owned())))
    }

    fn open(&self, connector: Connector, key: Key) -> Result<PeersClient<PacedChannel>, NetError> {
        let address = &key.0;
        let connection_kind = key.1;
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = known.get(&key) {
            return Ok(client(channel.clone()));
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).map_err(NetError::Address)?;
        let mut endpoint =
            endpoint.connect_timeout(CONNECT).http2_keep_alive_interval(limits::SILENCE).keep_alive_timeout(
                if connection_kind == ConnectionKind::Vectors { limits::PONG } else { limits::SILENCE },
            );
        if connection_kind == ConnectionKind::Vectors {
            endpoint = endpoint
                .initial_stream_window_size(limits::WINDOW_BYTES)
                .initial_connection_window_size(limits::WINDOW_BYTES);
        }
        let channel = PacedChannel::from(endpoint.connect_with_connector_lazy(connector));
        if known.len() >= KEPT {
            known.clear();
        }
        known.insert(key, channel.clone());
        Ok(client(channel))
    }
}

fn client(channel: PacedChannel) -> PeersClient<PacedChannel> {
    PeersClient::new(channel)
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES)
}
