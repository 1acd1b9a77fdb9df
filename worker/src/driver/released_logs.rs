//! Sends the logs of delivered code that the site's owner has released.

use super::job_channel::JobChannel;
use crate::transfer::SessionWatch;
use site::gateway::DisclosureGateway;
use std::time::Duration;
use tokio::{task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks for released logs whenever there is a session, until the worker stops.
pub(super) async fn serve(gateway: DisclosureGateway, mut session: SessionWatch) {
    let mut channel = JobChannel::new(session.clone());
    while session.live().await.is_ok() {
        let gateway = gateway.clone();
        for log in spawn_blocking(move || gateway.released_logs()).await.unwrap_or_default() {
            channel.send(log, &CancellationToken::new()).await;
        }
        if matches!(timeout(POLL_INTERVAL, session.0.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}
