//! Serves the result of the observer's last poll as a status page.

use causes::{CommandError, FailureCode};
use page::{
    http::{self, OpenAccess},
    peers::PeersView,
};
use std::net::SocketAddr;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Serves the page until the returned handle is dropped.
///
/// # Errors
/// Fails if the address is in use, or if it is not loopback and `insecure` is false.
pub(super) async fn start(
    address: SocketAddr,
    insecure: bool,
    seen: watch::Receiver<PeersView>,
) -> Result<AbortOnDropHandle<()>, CommandError> {
    if !address.ip().is_loopback() && !insecure {
        return Err(CommandError::usage(format!(
            "--dashboard: {address} can be reached from other machines, and anyone who can reach it could read \
             the page; use 127.0.0.1, or --insecure on a network that you trust"
        )));
    }
    let cannot = |error| {
        let text = format!(
            "--dashboard: cannot listen on {address} ({error}); choose a free address of this machine"
        );
        CommandError::new(FailureCode::Unavailable, text)
    };
    let listener = TcpListener::bind(address).await.map_err(cannot)?;
    let at = listener.local_addr().map_err(cannot)?;
    crate::terminal::output::note(format!("the dashboard is at http://{at}/"));
    let routes = http::peers_router(seen);
    Ok(AbortOnDropHandle::new(tokio::spawn(http::serve(
        listener,
        routes,
        OpenAccess,
        CancellationToken::new(),
    ))))
}
