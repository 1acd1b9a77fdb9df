//! A relay's connections to its coordinator. Sessions are multiplexed over some connections, and vectors use
//! a separate one, so that a full flow-control window never delays a heartbeat.

use super::{Upstream, lock};
use proto::{
    current::fleet_client::FleetClient,
    health::{HealthCheckRequest, HealthCheckResponse, HealthClient},
    limits::{CONNECTIONS_PER_IDENTITY, FRAME_BYTES, MESSAGE_BYTES, STREAMS_PER_CONNECTION, WINDOW_BYTES},
    pacing::PacedChannel,
};
use std::sync::{Arc, Mutex};
use tonic::{Response, Status, Streaming};

/// The maximum number of sessions per connection. A few streams stay free for sessions that are still
/// closing.
const SESSIONS_PER_CONNECTION: usize = STREAMS_PER_CONNECTION as usize - 4;
/// The maximum number of workers behind one relay. Of the connections that the coordinator allows per
/// identity, one carries vectors and one may be left over from a restart.
pub(crate) const WORKERS_MAX: usize = SESSIONS_PER_CONNECTION * (CONNECTIONS_PER_IDENTITY - 2);

/// A session's slot on a connection, released on drop.
pub(super) type SessionSlot = Arc<()>;

/// The pool of connections to the coordinator.
pub(super) struct UpstreamConnections {
    upstream: Upstream,
    sessions: Mutex<Vec<(PacedChannel, SessionSlot)>>,
    vectors: PacedChannel,
}

fn client(channel: PacedChannel) -> FleetClient<PacedChannel> {
    FleetClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES)
}

impl UpstreamConnections {
    /// Creates a pool that connects lazily and reconnects after a failure.
    pub(super) fn new(upstream: Upstream) -> Self {
        let wide = upstream.endpoint.clone();
        let wide = wide
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES);
        let vectors = wide.connect_with_connector_lazy(upstream.connector.clone());
        Self { upstream, sessions: Mutex::default(), vectors: vectors.into() }
    }

    /// Returns a client for uploads and downloads.
    pub(super) fn vectors(&self) -> FleetClient<PacedChannel> {
        client(self.vectors.clone())
    }

    /// Subscribes to the coordinator's health status.
    pub(super) async fn watch_health(&self) -> Result<Streaming<HealthCheckResponse>, Status> {
        HealthClient::new(self.vectors.clone())
            .watch(HealthCheckRequest::default())
            .await
            .map(Response::into_inner)
    }

    /// Returns a client for a new session, and the session's slot.
    pub(super) fn session(&self) -> (FleetClient<PacedChannel>, SessionSlot) {
        let mut sessions = lock(&self.sessions);
        if let Some((channel, seats)) =
            sessions.iter().find(|(_, seats)| Arc::strong_count(seats) <= SESSIONS_PER_CONNECTION)
        {
            return (client(channel.clone()), Arc::clone(seats));
        }
        let endpoint = self.upstream.endpoint.clone().keep_alive_while_idle(true);
        let channel =
            PacedChannel::from(endpoint.connect_with_connector_lazy(self.upstream.connector.clone()));
        let seats = SessionSlot::default();
        sessions.push((channel.clone(), Arc::clone(&seats)));
        (client(channel), seats)
    }
}
