//! The `grpc.health.v1` service, for processes whose services all share one serving state.
//!
//! As the specification requires, a client that watches an unknown service receives SERVICE_UNKNOWN and stays
//! connected. Every watch ends when the state's sender is dropped, so watchers cannot delay shutdown.

pub use crate::compat::in_health::*;
use std::pin::Pin;
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt, wrappers::WatchStream};
use tonic::{Request, Response, Status};
pub use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};
use tonic_health::pb::{
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

/// Reports one state for a list of services. The empty name stands for the whole process.
#[derive(Debug, Clone)]
pub struct SharedHealthState {
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
}

/// Creates a health service that reports the value of `serving` for each of `services`.
pub fn server(
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
) -> HealthServer<SharedHealthState> {
    HealthServer::new(SharedHealthState { services, serving })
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
        if !self.services.contains(&request.get_ref().service.as_str()) {
            return Err(Status::not_found("no such service"));
        }
        Ok(Response::new(HealthCheckResponse { status: status(*self.serving.borrow()).into() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let is_known = self.services.contains(&request.get_ref().service.as_str());
        let mut last_sent = None;
        let changes = WatchStream::new(self.serving.clone()).filter_map(move |serving| {
            let status = if is_known { status(serving) } else { ServingStatus::ServiceUnknown };
            let is_new = last_sent.replace(status) != Some(status);
            is_new.then(|| Ok(HealthCheckResponse { status: status.into() }))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}
