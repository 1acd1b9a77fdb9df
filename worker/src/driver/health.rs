//! Serves `grpc.health.v1`, which reports whether the worker's session is up, and Prometheus `/metrics` over
//! HTTP/1.1 on the same port.
//!
//! The status comes from the same watch channel that the transfers use, so it always matches the worker's
//! behaviour.

use super::activity::ActivityCounters;
use crate::transfer::LiveSession;
use page::http::with_metrics;
use site::ConfigError;
use std::{net::SocketAddr, sync::Arc};
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;

/// Services with a health status. The empty name stands for the whole server.
const SERVICES: [&str; 2] = ["", "starling.v1.Worker"];
/// Maximum concurrent calls per connection, enough for one watch per service and a few checks.
const CALLS: u32 = 16;

/// Serves health and metrics on `address` until the handle is dropped. The status is SERVING while a session
/// is up.
///
/// # Errors
/// Fails if the address cannot be bound.
pub(super) async fn serve(
    address: SocketAddr,
    line: watch::Receiver<Option<LiveSession>>,
    activity: Arc<ActivityCounters>,
) -> Result<AbortOnDropHandle<()>, ConfigError> {
    let listener = TcpListener::bind(address).await.map_err(|error| ConfigError {
        key: "health",
        value: format!("`{address}`, which cannot be listened on ({error})"),
        expected: "an address of this machine with a free port".into(),
    })?;
    let (up_sender, up) = watch::channel(false);
    let session = line.clone();
    let metrics = move || activity.metrics(session.borrow().is_some());
    let reflection = proto::reflection::routes(&[]).expect("the descriptors are generated at build time");
    let health = reflection.add_service(proto::health::server(&SERVICES, up));
    let routes = with_metrics(health.into_axum_router(), address, metrics);
    let serving = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(CALLS)
        .add_routes(routes.into())
        .serve_with_incoming(TcpListenerStream::new(listener));
    let both = async move {
        let (served, ()) = tokio::join!(serving, follow(line, up_sender));
        if let Err(error) = served {
            tracing::error!(%error, "the health endpoint has stopped");
        }
    };
    tracing::info!(%address, "serving health and metrics");
    Ok(AbortOnDropHandle::new(tokio::spawn(both)))
}

async fn follow(mut line: watch::Receiver<Option<LiveSession>>, up_sender: watch::Sender<bool>) {
    loop {
        up_sender.send_replace(line.borrow_and_update().is_some());
        if line.changed().await.is_err() {
            // The driver has ended.
            up_sender.send_replace(false);
            return;
        }
    }
}
