//! Metrics on an address that serves something else, too: a process on an edge node has one port to look at.

use super::{ONLY_HERE, failure, is_local, metrics};
use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::get,
};
use std::{future::ready, net::SocketAddr};

/// Adds `/metrics` to the routes that are served on `address`, in clear. `told` is called for each answer.
pub fn with_metrics(
    router: Router,
    address: SocketAddr,
    told: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> Router {
    let only_here = address.ip().is_loopback();
    let answer = move |headers: HeaderMap| {
        ready(if only_here && !is_local(&headers) {
            failure(StatusCode::MISDIRECTED_REQUEST, ONLY_HERE)
        } else {
            metrics(told())
        })
    };
    router.route("/metrics", get(answer))
}
