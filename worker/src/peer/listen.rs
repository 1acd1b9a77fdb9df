//! Accepts connections from peers and operators, performs the TLS handshake with a timeout, and identifies
//! the caller.

use identity::{
    CurrentCertificate, HandshakeLimits, Identity, IdentityBundle, IdentityError, Listen, SharedRevocations,
    Socket,
};
use proto::limits;
use rustls::ServerConfig;
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Status, transport::server::Connected};

/// Capacity of the queue of accepted connections.
const READY: usize = 64;

/// A connection that is authenticated by a client certificate.
pub(super) struct AuthenticatedConnection {
    io: Pin<Box<dyn Socket>>,
    who: Arc<Identity>,
}

/// Returns the identity of a request's caller.
///
/// # Errors
/// Never fails for calls that arrive through [`incoming`].
pub(super) fn caller<T>(request: &Request<T>) -> Result<Arc<Identity>, Status> {
    let who = request.extensions().get::<Arc<Identity>>().cloned();
    who.ok_or_else(|| Status::unauthenticated("a certificate is needed"))
}

/// Builds the server's TLS configuration from a bundle.
///
/// # Errors
/// Fails if the bundle cannot be used.
pub(super) fn tls(bundle: &IdentityBundle) -> Result<Arc<ServerConfig>, IdentityError> {
    identity::server(CurrentCertificate::new(bundle)?, bundle.authority())
}

/// Accepts connections until the handle is dropped.
pub(super) fn incoming(
    listener: impl Listen,
    tls: Arc<ServerConfig>,
    revoked: &SharedRevocations,
) -> (ReceiverStream<io::Result<AuthenticatedConnection>>, AbortOnDropHandle<()>) {
    let (sender, ready) = mpsc::channel(READY);
    let handshakes = HandshakeLimits { at_once: limits::HANDSHAKES, within: limits::HANDSHAKE };
    let revoked = revoked.clone();
    let open = move |io, _| open(io, Arc::clone(&tls), revoked.clone());
    let complain = |why: &str| tracing::warn!("{why}");
    let accepting = identity::accept(listener, handshakes, open, complain, sender);
    (ReceiverStream::new(ready), AbortOnDropHandle::new(tokio::spawn(accepting)))
}

async fn open(
    io: impl Socket,
    tls: Arc<ServerConfig>,
    revoked: SharedRevocations,
) -> Result<AuthenticatedConnection, String> {
    let (io, who) = identity::accept_tls(io, tls).await.map_err(|error| error.to_string())?;
    let who = who.ok_or("the client presented no certificate")?;
    // A revoked caller may connect, so that it learns of the revocation when each of its calls is rejected.
    let io: Pin<Box<dyn Socket>> = match revoked.check(&who) {
        Ok(()) => Box::pin(revoked.guard(io, who.clone())),
        Err(_) => io,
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
