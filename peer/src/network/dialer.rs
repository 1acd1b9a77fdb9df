//! Opens authenticated connections to addresses, and turns any source of sockets into a gRPC channel.

use crate::net::ConnectionKind;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use identity::{
    Connector, Dial, Identity, PEER_HOST, PinnedCertificates, ProxyDialer, Role, Socket, TcpDialer,
};
use platform::sync::lock;
use proto::{limits, v1::peer_routing_client::PeerRoutingClient};
use std::{
    fmt, io,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

/// Timeout for establishing a direct connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next way to connect is tried as well. A firewall that drops packets causes no error to wait for.
pub(super) const HEAD_START: Duration = Duration::from_millis(300);

/// An attempt to open a connection.
pub(crate) type Connecting<'a> = BoxFuture<'a, io::Result<Box<dyn Socket>>>;

/// Splits `HOST:PORT`, and removes the brackets of an IPv6 address. Returns `None` if the address is invalid.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_valid =
        !host.is_empty() && !host.contains('@') && address.parse::<hyper::http::uri::Authority>().is_ok();
    is_valid.then_some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Returns whether the address is one such as `0.0.0.0:7079`, which names no machine.
pub(super) fn is_unspecified(address: &str) -> bool {
    split_address(address).is_some_and(|(host, _)| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()))
}

/// Opens TLS connections to peers.
#[derive(Debug, Clone)]
pub(crate) struct TlsDialer {
    pub(crate) dial: Arc<dyn Dial>,
    pub(crate) connector: Connector,
    pub(crate) pins: Option<PinnedCertificates>,
}

impl TlsDialer {
    pub(crate) fn new(
        dial: Arc<dyn Dial>,
        tls: Arc<rustls::ClientConfig>,
        pins: Option<PinnedCertificates>,
    ) -> Self {
        Self { connector: Connector::new(Arc::clone(&dial), Some(tls)), dial, pins }
    }

    /// Connects to the peer at `address`, which must be `name` if that is given. The host is resolved each time.
    pub(crate) async fn direct(
        &self,
        name: Option<&str>,
        address: &str,
    ) -> io::Result<(Box<dyn Socket>, Identity)> {
        let (host, port) = split_address(address).ok_or_else(|| io::Error::other("expected HOST:PORT"))?;
        within(CONNECT_TIMEOUT, async {
            self.handshake(name, self.dial.dial(host.to_owned(), port).await?).await
        })
        .await
    }

    /// Authenticates the peer at the other end of a socket or tunnel.
    pub(super) async fn handshake(
        &self,
        name: Option<&str>,
        socket: Box<dyn Socket>,
    ) -> io::Result<(Box<dyn Socket>, Identity)> {
        let mut connector = self.connector.clone();
        if let Some(name) = name {
            connector = connector.with_expected_identity(Role::Peer, name);
        }
        let (socket, who) = connector.handshake(socket, PEER_HOST).await?;
        let who = who
            .filter(|who| who.role == Role::Peer)
            .ok_or_else(|| io::Error::other("the server is not a peer"))?;
        match &self.pins {
            Some(pins) => Ok((Box::new(pins.guard(socket, &who)), who)),
            None => Ok((socket, who)),
        }
    }
}

pub(super) async fn within<T>(
    limit: Duration,
    attempt: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", limit.as_secs()));
    timeout(limit, attempt).await.map_err(late)?
}

/// Returns the first connection that succeeds. Each attempt starts `delay` after the previous one, or when one fails.
pub(super) async fn first_success(
    attempts: Vec<Connecting<'_>>,
    delay: Duration,
) -> io::Result<Box<dyn Socket>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut reasons = Vec::new();
    while waiting.len() + running.len() > 0 {
        running.extend(waiting.next());
        let ended = if waiting.len() > 0 {
            tokio::select! {
                biased;
                ended = running.next() => ended,
                () = sleep(delay) => None,
            }
        } else {
            running.next().await
        };
        match ended {
            Some(Ok(socket)) => return Ok(socket),
            Some(Err(error)) => reasons.push(describe(&error)),
            None => {}
        }
    }
    reasons.dedup();
    Err(io::Error::other(if reasons.is_empty() {
        "no member has a route to it".to_owned()
    } else {
        reasons.join("; ")
    }))
}

/// Describes a failed connection. It omits the connector's advice, which is about coordinators.
pub(super) fn describe(error: &io::Error) -> String {
    Connector::failure_cause(error).map_or_else(|| error.to_string(), |cause| cause.problem().to_owned())
}

/// Dials directly, and through the environment's proxy if that fails or is slow. Peers on one private network
/// therefore need no `no_proxy`.
#[derive(Debug)]
pub(crate) struct ProxyFallback(ProxyDialer);

impl ProxyFallback {
    pub(crate) fn from_environment() -> Self {
        Self(ProxyDialer::from_environment())
    }
}

impl Dial for ProxyFallback {
    fn dial(&self, host: String, port: u16) -> Connecting<'static> {
        if self.0.is_direct(&host) {
            return TcpDialer.dial(host, port);
        }
        first_success(vec![TcpDialer.dial(host.clone(), port), self.0.dial(host, port)], HEAD_START).boxed()
    }
}

/// Adapts a closure to [`Dial`].
struct SocketSource(Box<dyn Fn() -> Connecting<'static> + Send + Sync>);

impl fmt::Debug for SocketSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SocketSource")
    }
}

impl Dial for SocketSource {
    fn dial(&self, _: String, _: u16) -> Connecting<'static> {
        (self.0)()
    }
}

/// Creates a channel that calls `open` whenever it needs an authenticated connection.
pub(crate) fn channel(
    endpoint: Endpoint,
    kind: ConnectionKind,
    open: impl Fn() -> Connecting<'static> + Send + Sync + 'static,
) -> Channel {
    let endpoint = endpoint.http2_keep_alive_interval(limits::SILENCE);
    let endpoint = match kind {
        ConnectionKind::Small => endpoint.keep_alive_timeout(limits::SILENCE),
        ConnectionKind::Vectors => endpoint
            .keep_alive_timeout(limits::PONG)
            .initial_stream_window_size(limits::WINDOW_BYTES)
            .initial_connection_window_size(limits::WINDOW_BYTES),
    };
    endpoint.connect_with_connector_lazy(Connector::new(Arc::new(SocketSource(Box::new(open))), None))
}

/// Creates a routing client on one authenticated connection. It does not reconnect.
pub(super) fn routing_client(socket: Box<dyn Socket>, kind: ConnectionKind) -> PeerRoutingClient<Channel> {
    let socket = Mutex::new(Some(socket));
    let open = move || {
        std::future::ready(lock(&socket).take().ok_or_else(|| io::ErrorKind::NotConnected.into())).boxed()
    };
    PeerRoutingClient::new(channel(Endpoint::from_static("https://peer.starling"), kind, open))
}
