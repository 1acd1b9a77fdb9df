//! The `grpc.health.v1` service, for processes whose services all share one serving state.
//!
//! As the specification requires, a client that watches an unknown service receives SERVICE_UNKNOWN and stays
//! connected. Every watch ends when the state's sender is dropped, so watchers cannot delay shutdown.

use std::pin::Pin;
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt, wrappers::WatchStream};
use tonic::{Request, Response, Status};
pub use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};
use tonic_health::pb::{
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

/// The health service that is SERVING on a leader, and on a standby that could take over.
pub const READY: &str = "ready";
/// The metadata key of a reply that says why a standby could not take over.
pub const OBSTACLE: &str = "starling-not-ready";

/// Reports one state for a list of services. The empty name stands for the whole process.
#[derive(Debug, Clone)]
pub struct SharedHealthState {
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
    is_leader: Option<bool>,
    /// On a standby, why it could not lead. The text is empty if it could.
    obstacle: Option<watch::Receiver<&'static str>>,
}

impl SharedHealthState {
    fn obstacle(&self) -> &'static str {
        self.obstacle.as_ref().map_or("", |obstacle| *obstacle.borrow())
    }

    /// Returns the status of a service, or `None` if it is unknown.
    fn status(&self, service: &str, serving: bool) -> Option<ServingStatus> {
        match service {
            crate::leader::SERVICE if self.is_leader.is_some() => self.is_leader.map(status),
            READY if self.is_leader.is_some() => Some(status(self.obstacle().is_empty())),
            "liveness" if self.is_leader.is_some() => Some(ServingStatus::Serving),
            _ => self.services.contains(&service).then(|| status(serving)),
        }
    }
}

/// Creates a health service that reports the value of `serving` for each of `services`.
pub fn server(
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
) -> HealthServer<SharedHealthState> {
    HealthServer::new(SharedHealthState { services, serving, is_leader: None, obstacle: None })
}

/// Like [`server`], and also reports the services `leader`, `ready` and `liveness`, which do not depend on `serving`.
pub fn coordinator_server(
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
    is_leader: bool,
) -> HealthServer<SharedHealthState> {
    HealthServer::new(SharedHealthState { services, serving, is_leader: Some(is_leader), obstacle: None })
}

/// Like [`coordinator_server`], for a standby. `obstacle` is why it could not take over, or an empty text.
pub fn standby_server(
    services: &'static [&'static str],
    obstacle: watch::Receiver<&'static str>,
) -> HealthServer<SharedHealthState> {
    let serving = watch::channel(false).1;
    HealthServer::new(SharedHealthState {
        services,
        serving,
        is_leader: Some(false),
        obstacle: Some(obstacle),
    })
}

/// Returns whether the response has the status SERVING.
pub fn is_serving(answer: &HealthCheckResponse) -> bool {
    answer.status() == ServingStatus::Serving
}

fn status(serving: bool) -> ServingStatus {
    if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

#[tonic::async_trait]
impl Health for SharedHealthState {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let status = self
            .status(&request.get_ref().service, *self.serving.borrow())
            .ok_or_else(|| Status::not_found("no such service"))?;
        let mut response = Response::new(HealthCheckResponse { status: status.into() });
        if let Some(obstacle) = Some(self.obstacle()).filter(|obstacle| !obstacle.is_empty()) {
            response.metadata_mut().insert(OBSTACLE, tonic::metadata::MetadataValue::from_static(obstacle));
        }
        Ok(response)
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (state, service) = (self.clone(), request.into_inner().service);
        let mut last_sent = None;
        let changes: Pin<Box<dyn Stream<Item = bool> + Send>> = match self.obstacle.clone() {
            Some(obstacle) => Box::pin(WatchStream::new(obstacle).map(|_| false)),
            None => Box::pin(WatchStream::new(self.serving.clone())),
        };
        let changes = changes.filter_map(move |serving| {
            let status = state.status(&service, serving).unwrap_or(ServingStatus::ServiceUnknown);
            let is_new = last_sent.replace(status) != Some(status);
            is_new.then(|| Ok(HealthCheckResponse { status: status.into() }))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}
