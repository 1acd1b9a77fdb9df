//! Accepts connections from peers and operators, performs the TLS handshake with a timeout, and identifies
//! the caller.

use super::log_limiter::LogLimiter;
use futures::future::BoxFuture;
use identity::{
    AnyListener, HandshakeLimits, Identity, Listen, PinnedCertificates, SharedRevocations, Socket,
};
use proto::limits;
use rustls::ServerConfig;
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, transport::server::Connected};

/// Capacity of the queue of accepted connections.
const READY: usize = 64;

/// A connection that is authenticated by a client certificate.
pub(crate) struct AuthenticatedConnection {
    io: Pin<Box<dyn Socket>>,
    who: Arc<Identity>,
}

/// Returns the identity of a request's caller.
///
/// # Errors
/// Never fails for calls that arrive through [`incoming`].
pub(crate) fn caller<T>(request: &Request<T>) -> Result<Arc<Identity>, Status> {
    let who = request.extensions().get::<Arc<Identity>>().cloned();
    who.ok_or_else(|| Status::unauthenticated("a certificate is needed"))
}

/// The authenticated connections for a peer's server.
pub(crate) type Incoming = ReceiverStream<io::Result<AuthenticatedConnection>>;

/// Accepts both direct connections and the tunnels that end at this peer.
struct MergedListener {
    direct: AnyListener,
    tunnels: mpsc::Receiver<Box<dyn Socket>>,
}

impl Listen for MergedListener {
    type Io = Pin<Box<dyn Socket>>;

    async fn accept(&mut self) -> io::Result<(Self::Io, SocketAddr)> {
        tokio::select! {
            biased;
            // A tunnel has no remote address.
            Some(tunnel) = self.tunnels.recv() => Ok((Box::into_pin(tunnel), ([0, 0, 0, 0], 0).into())),
            accepted = self.direct.accept() => accepted,
        }
    }
}

/// Returns the accepted connections and the task that accepts them.
pub(crate) fn incoming(
    direct: AnyListener,
    tunnels: mpsc::Receiver<Box<dyn Socket>>,
    tls: Arc<ServerConfig>,
    revoked: SharedRevocations,
    pins: Option<PinnedCertificates>,
) -> (Incoming, BoxFuture<'static, ()>) {
    let (sender, ready) = mpsc::channel(READY);
    let handshakes = HandshakeLimits { at_once: limits::HANDSHAKES, within: limits::HANDSHAKE };
    let open = move |io, _| open(io, Arc::clone(&tls), revoked.clone(), pins.clone());
    let limiter = Arc::new(LogLimiter::default());
    let complain = move |event: &str, reason: &str| {
        // The event has the caller's port, which differs for each attempt.
        if let Some(more) = limiter.record(reason, tokio::time::Instant::now()) {
            tracing::warn!(more, "{event}: {reason}");
        }
    };
    let accepting =
        identity::accept_with_reasons(MergedListener { direct, tunnels }, handshakes, open, complain, sender);
    (ReceiverStream::new(ready), Box::pin(accepting))
}

async fn open(
    io: Pin<Box<dyn Socket>>,
    tls: Arc<ServerConfig>,
    revoked: SharedRevocations,
    pins: Option<PinnedCertificates>,
) -> Result<AuthenticatedConnection, String> {
    let (io, who) = identity::accept_tls(io, tls).await.map_err(|error| error.to_string())?;
    let who = who.ok_or("the client presented no certificate")?;
    // A revoked caller may connect, so that it learns of the revocation when each of its calls is rejected.
    let io: Pin<Box<dyn Socket>> = match (pins, revoked.check(&who)) {
        (Some(pins), _) => Box::pin(pins.guard(io, &who)),
        (None, Ok(())) => Box::pin(revoked.guard(io, who.clone())),
        (None, Err(_)) => io,
    };
    Ok(AuthenticatedConnection { io, who: Arc::new(who) })
}

impl AsyncRead for AuthenticatedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, to)
    }
}

identity::writes_to!(AuthenticatedConnection, io);

impl Connected for AuthenticatedConnection {
    type ConnectInfo = Arc<Identity>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.who)
    }
}
