//! Routes of the peer observer's dashboard. Requests are served from the latest poll and cause no traffic to
//! peers.

use super::{html, json, metrics, not_found};
use crate::peers::PeersView;
use axum::{Router, extract::State, routing::get};
use tokio::sync::watch;

type WatchedPeers = State<watch::Receiver<PeersView>>;

/// Builds a router that serves `/`, `/peers.json` and `/metrics` from the latest poll.
pub fn peers_router(seen: watch::Receiver<PeersView>) -> Router {
    Router::new()
        .route("/", get(async |State(seen): WatchedPeers| html(crate::html::peers(&seen.borrow()))))
        .route("/peers.json", get(async |State(seen): WatchedPeers| json(&serde_json::json!(*seen.borrow()))))
        .route("/metrics", get(async |State(seen): WatchedPeers| metrics(seen.borrow().metrics())))
        .fallback(not_found)
        .with_state(seen)
}
