//! Connects a relay to its coordinator and mirrors the coordinator's health. While the coordinator is
//! unavailable, the relay reports that it is not serving.

use super::{Upstream, connections::UpstreamConnections};
use crate::system::health::{Health, HealthComponent};
use futures::future::BoxFuture;
use proto::{health::is_serving, leader::LeaderChannel, limits::CALL, v1::fleet_client::FleetClient};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The delay before the coordinator's health is requested again.
const PAUSE: Duration = Duration::from_secs(1);

/// A relay's link to its upstream coordinator.
pub(crate) struct UpstreamLink {
    /// Set once the relay has joined the coordinator.
    connections: OnceLock<UpstreamConnections>,
    health: Health,
}

impl UpstreamLink {
    /// Creates an unconnected link, and reports the relay as not ready.
    pub(super) fn new(health: Health) -> Self {
        health.report_not_ready(HealthComponent::Upstream, "the relay has not joined the coordinator yet");
        Self { connections: OnceLock::new(), health }
    }

    /// Returns the connections to the coordinator.
    pub(super) fn connections(&self) -> Result<&UpstreamConnections, Status> {
        let early = || Status::unavailable("the relay has not joined the coordinator yet");
        self.connections.get().ok_or_else(early)
    }

    /// Returns a client for uploads and downloads.
    pub(super) fn vectors(&self) -> Result<FleetClient<LeaderChannel>, Status> {
        self.connections().map(UpstreamConnections::vectors)
    }

    /// Joins the coordinator, and mirrors its health until the relay stops.
    pub(crate) async fn follow(
        self: Arc<Self>,
        joining: BoxFuture<'static, Option<Upstream>>,
        stop: CancellationToken,
    ) {
        let following = async {
            let Some(upstream) = joining.await else { return };
            let connections = self.connections.get_or_init(|| UpstreamConnections::new(upstream));
            loop {
                let why = self.listen_to_health(connections).await;
                self.health.report_failure(HealthComponent::Upstream, &why);
                connections.forget_health_source();
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = following => {}
        }
    }

    /// Mirrors the coordinator's health until the stream fails, and returns the reason.
    async fn listen_to_health(&self, connections: &UpstreamConnections) -> String {
        let asked = timeout(CALL, connections.watch_health()).await;
        let mut health_stream = match asked {
            Ok(Ok(health_stream)) => health_stream,
            Ok(Err(status)) => return status.message().to_owned(),
            Err(_) => return format!("no answer in {} s", CALL.as_secs()),
        };
        loop {
            match health_stream.message().await {
                Ok(Some(answer)) if is_serving(&answer) => {
                    self.health.report_healthy(HealthComponent::Upstream);
                }
                Ok(Some(_)) => {
                    self.health.report_failure(HealthComponent::Upstream, "the coordinator is not serving");
                }
                Ok(None) => return "it has stopped".to_owned(),
                Err(status) => return status.message().to_owned(),
            }
        }
    }
}
