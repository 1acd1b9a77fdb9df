//! Adds a metrics endpoint to an existing server, so that a process on an edge node needs only one port.

use super::{ONLY_HERE, failure, is_local, metrics};
use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::get,
};
use std::{future::ready, net::SocketAddr};

/// Adds `/metrics` to a router that is served without TLS on `address`. `render_metrics` produces the response body for
/// each request.
pub fn with_metrics(
    router: Router,
    address: SocketAddr,
    render_metrics: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> Router {
    let only_here = address.ip().is_loopback();
    let answer = move |headers: HeaderMap| {
        ready(if only_here && !is_local(&headers) {
            failure(StatusCode::MISDIRECTED_REQUEST, ONLY_HERE)
        } else {
            metrics(render_metrics())
        })
    };
    router.route("/metrics", get(answer))
}
