//! A relay's connections to its coordinator. Sessions are multiplexed over some connections, and vectors use
//! a separate one, so that a full flow-control window never delays a heartbeat.

use super::Upstream;
use platform::sync::lock;
use proto::{
    DOWNLOAD_WINDOW_BYTES,
    health::{HealthCheckRequest, HealthCheckResponse, HealthClient},
    leader::{LeaderChannel, is_leader},
    limits::{CONNECTIONS_PER_IDENTITY, FRAME_BYTES, MESSAGE_BYTES, SILENCE, STREAMS_PER_CONNECTION},
    v1::fleet_client::FleetClient,
};
use std::sync::{Arc, Mutex, MutexGuard};
use tonic::{Response, Status, Streaming, transport::Endpoint};

/// The maximum number of sessions per connection. A few streams stay free for sessions that are still
/// closing.
const SESSIONS_PER_CONNECTION: usize = STREAMS_PER_CONNECTION as usize - 4;
/// The maximum number of workers behind one relay. Of the connections that the coordinator allows per
/// identity, one carries vectors and one may be left over from a restart.
pub(crate) const WORKERS_MAX: usize = SESSIONS_PER_CONNECTION * (CONNECTIONS_PER_IDENTITY - 2);

/// The number of uploads that are forwarded on one connection. The other streams are left to downloads and sums.
const UPLOADS_PER_CONNECTION: usize = STREAMS_PER_CONNECTION as usize - 8;

/// A session's or an upload's slot on a connection, released on drop.
pub(super) type SessionSlot = Arc<()>;

/// The pool of connections to the coordinator.
pub(super) struct UpstreamConnections {
    upstream: Upstream,
    sessions: Mutex<Vec<(LeaderChannel, SessionSlot)>>,
    vectors: LeaderChannel,
    /// The connections that carry forwarded uploads. The first is `vectors`, and the others exist only while in use.
    uploads: Mutex<Vec<(LeaderChannel, SessionSlot)>>,
}

fn client(channel: LeaderChannel) -> FleetClient<LeaderChannel> {
    FleetClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES)
}

fn channel(upstream: &Upstream, endpoint: Endpoint) -> LeaderChannel {
    let connector = upstream.connector.clone();
    LeaderChannel::new(move || connector.find_leader(endpoint.clone(), is_leader, SILENCE))
}

fn vector_channel(upstream: &Upstream) -> LeaderChannel {
    let wide = (upstream.endpoint.clone())
        .initial_stream_window_size(DOWNLOAD_WINDOW_BYTES)
        .initial_connection_window_size(2 * DOWNLOAD_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES);
    channel(upstream, wide)
}

impl UpstreamConnections {
    /// Creates a pool that connects lazily and reconnects after a failure.
    pub(super) fn new(upstream: Upstream) -> Self {
        let vectors = vector_channel(&upstream);
        let uploads = Mutex::new(vec![(vectors.clone(), SessionSlot::default())]);
        Self { upstream, sessions: Mutex::default(), vectors, uploads }
    }

    /// Returns a client for a forwarded upload, and the upload's slot. A connection has a limited number of streams, so
    /// further uploads use the connections that the sessions leave.
    pub(super) fn upload(&self) -> (FleetClient<LeaderChannel>, SessionSlot) {
        let most = (CONNECTIONS_PER_IDENTITY - 1).saturating_sub(lock(&self.sessions).len());
        let mut uploads = self.close_idle_uploads();
        let load = |(_, seats): &(LeaderChannel, SessionSlot)| Arc::strong_count(seats) - 1;
        if uploads.len() < most && uploads.iter().all(|entry| load(entry) >= UPLOADS_PER_CONNECTION) {
            uploads.push((vector_channel(&self.upstream), SessionSlot::default()));
        }
        let (channel, seats) = uploads.iter().min_by_key(|entry| load(entry)).expect("`vectors` stays");
        (client(channel.clone()), Arc::clone(seats))
    }

    fn close_idle_uploads(&self) -> MutexGuard<'_, Vec<(LeaderChannel, SessionSlot)>> {
        let mut uploads = lock(&self.uploads);
        uploads.extract_if(1.., |(_, seats)| Arc::strong_count(seats) == 1).for_each(drop);
        uploads
    }

    /// Returns the number of frames received for downloads and sums.
    pub(super) fn vector_frames(&self) -> u64 {
        self.vectors.frames()
    }

    /// Returns a client for uploads and downloads.
    pub(super) fn vectors(&self) -> FleetClient<LeaderChannel> {
        client(self.vectors.clone())
    }

    /// Returns the number of frames received on all connections.
    pub(super) fn frames(&self) -> u64 {
        self.vectors.frames() + lock(&self.sessions).iter().map(|(channel, _)| channel.frames()).sum::<u64>()
    }

    /// Ends all sessions and transfers with a silent or former leader. The next call tries another coordinator first.
    pub(super) fn abandon_leader(&self) {
        self.upstream.connector.skip_last_leader();
        lock(&self.uploads).iter().for_each(|(channel, _)| channel.abort_calls());
        lock(&self.sessions).iter().for_each(|(channel, _)| channel.abort_calls());
    }

    /// Makes the next health request search for the leader. A standby would answer it too, and forever.
    pub(super) fn forget_health_source(&self) {
        self.vectors.forget_leader();
    }

    /// Subscribes to the coordinator's health status.
    pub(super) async fn watch_health(&self) -> Result<Streaming<HealthCheckResponse>, Status> {
        HealthClient::new(self.vectors.clone())
            .watch(HealthCheckRequest::default())
            .await
            .map(Response::into_inner)
    }

    /// Returns a client for a new session, and the session's slot.
    pub(super) fn session(&self) -> (FleetClient<LeaderChannel>, SessionSlot) {
        drop(self.close_idle_uploads());
        let mut sessions = lock(&self.sessions);
        if let Some((channel, seats)) =
            sessions.iter().find(|(_, seats)| Arc::strong_count(seats) <= SESSIONS_PER_CONNECTION)
        {
            return (client(channel.clone()), Arc::clone(seats));
        }
        let endpoint = self.upstream.endpoint.clone().keep_alive_while_idle(true);
        let channel = channel(&self.upstream, endpoint);
        let seats = SessionSlot::default();
        sessions.push((channel.clone(), Arc::clone(&seats)));
        (client(channel), seats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::{Connector, ProxyDialer};

    #[tokio::test]
    async fn forwarded_uploads_do_not_wait_for_streams_or_exceed_the_connection_limit() {
        let connector = Connector::new(Arc::new(ProxyDialer::from_environment()), None);
        // No call is made, so nothing connects.
        let endpoint = Endpoint::from_static("http://coordinator.invalid");
        let pool = UpstreamConnections::new(Upstream { endpoint, connector });
        let sessions: Vec<_> = (0..390).map(|_| pool.session()).collect();
        let mut uploads: Vec<_> = sessions.iter().map(|_| pool.upload()).collect();
        assert!(uploads.iter().all(|(_, seats)| Arc::strong_count(seats) - 1 <= UPLOADS_PER_CONNECTION));
        uploads.extend((0..500).map(|_| pool.upload()));
        assert_eq!(lock(&pool.uploads).len() + lock(&pool.sessions).len(), CONNECTIONS_PER_IDENTITY - 1);
        drop(uploads);
        assert_eq!(pool.close_idle_uploads().len(), 1);
    }
}
