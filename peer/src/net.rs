//! TLS connections to peers that are pinned or have a certificate from the same authority.
//!
//! Control messages and vectors use separate connections, so that a full flow-control window never delays a
//! control message.
//!
//! A certificate contains the authority, role and name. Its host name is always `peer.starling`, because peer
//! addresses change. A peer's id is the hash of its name.

use super::network::{
    credentials::Credentials,
    dialer::{self, ProxyFallback, TlsDialer},
    gateways::Gateways,
    router::Router,
};
use crate::Config;
use futures::FutureExt;
use identity::{CurrentCertificate, Dial, IdentityBundle, IdentityError, SharedRevocations};
use platform::sync::lock;
use proto::{limits, pacing::PacedChannel, v1::peers_client::PeersClient};
use site::WorkerError;
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Endpoint;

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
    dialer: TlsDialer,
    /// The routes of a running peer.
    router: Option<Arc<Router>>,
    /// The members that forward for any other client, if it allows forwarding.
    gateways: Option<Arc<Gateways>>,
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
        Ok(Self::from_dialer(TlsDialer::new(dial, tls, None), None))
    }

    /// Creates a client's pool, with forwarding. It trusts the `members` file, or else the identity's authority.
    ///
    /// # Errors
    /// Fails if a file is unusable, or if the members file does not list the identity.
    pub fn from_files(identity: &Path, members: Option<&Path>) -> Result<Self, WorkerError> {
        let dial = Arc::new(ProxyFallback::from_environment());
        Ok(Self::from_dialer(Credentials::load(identity, members)?.dialer(dial)?, None).with_forwarding())
    }

    /// Creates a client's pool that authenticates as the configured peer.
    ///
    /// # Errors
    /// Same as [`Self::from_files`].
    pub fn from_settings(settings: &Config) -> Result<Self, WorkerError> {
        Self::from_files(&settings.identity, settings.members.as_deref())
    }

    pub(crate) fn from_dialer(dialer: TlsDialer, router: Option<Arc<Router>>) -> Self {
        Self { dialer, router, gateways: None, known: Arc::default() }
    }

    /// Returns the name and address of each other member to which a running peer has a route, whatever its run.
    pub(crate) fn members(&self) -> Vec<(String, String)> {
        self.router.as_ref().map_or_default(|router| router.members())
    }

    /// Returns the addresses behind a bootstrap address, or else that address.
    pub(crate) fn resolved(&self, name: &str) -> Vec<String> {
        self.router.as_ref().and_then(|router| router.resolved(name)).unwrap_or_else(|| vec![name.to_owned()])
    }

    /// Reaches a named peer that cannot be dialled through the peers that this pool has already reached.
    #[must_use]
    pub fn with_forwarding(self) -> Self {
        Self { gateways: Some(Arc::default()), ..self }
    }

    /// Refuses connections to peers with revoked certificates.
    #[must_use]
    pub fn except(mut self, revoked: SharedRevocations) -> Self {
        self.dialer.connector = self.dialer.connector.with_revocations(revoked);
        self
    }

    /// Returns a client of the current protocol for `HOST:PORT`. With a `name`, it accepts only that peer, because an
    /// address learned through gossip may belong to another one.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn connect(
        &self,
        name: Option<&str>,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, NetError> {
        let channel = self.channel(name, address, connection_kind)?;
        Ok(with_limits(PeersClient::with_origin(channel, super::version::origin())))
    }

    /// Like [`Self::connect`], for the calls of operators, which peers of every protocol version answer.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn connect_operator(
        &self,
        name: Option<&str>,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, NetError> {
        Ok(with_limits(PeersClient::new(self.channel(name, address, connection_kind)?)))
    }

    pub(crate) fn channel(
        &self,
        name: Option<&str>,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PacedChannel, NetError> {
        let key = (address.to_owned(), connection_kind, name.map(str::to_owned));
        let mut known = lock(&self.known);
        if let Some(channel) = known.get(&key) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).map_err(NetError::Address)?;
        let target = Arc::new((self.dialer.clone(), self.router.clone(), self.gateways.clone(), key.clone()));
        let open = move || {
            let target = Arc::clone(&target);
            // A channel polls its connector only while a call waits. A task finishes a slow tunnel regardless.
            let connecting = AbortOnDropHandle::new(tokio::spawn(async move {
                let (dialer, router, gateways, (address, _, name)) = &*target;
                match (router, gateways) {
                    (Some(router), _) => router.connect(name.as_deref(), address).await,
                    (None, Some(gateways)) => gateways.connect(dialer, name.as_deref(), address).await,
                    (None, None) => Ok(dialer.direct(name.as_deref(), address).await?.0),
                }
            }));
            async move { connecting.await? }.boxed()
        };
        let channel = PacedChannel::from(dialer::channel(endpoint, connection_kind, open));
        if known.len() >= MAX_CONNECTIONS {
            known.clear();
        }
        known.insert(key, channel.clone());
        Ok(channel)
    }
}

fn with_limits(client: PeersClient<PacedChannel>) -> PeersClient<PacedChannel> {
    client.max_decoding_message_size(limits::MESSAGE_BYTES).max_encoding_message_size(limits::MESSAGE_BYTES)
}
