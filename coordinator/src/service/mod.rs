//! The gRPC services. They validate requests, convert them to commands for the runs, and send the replies.

mod access;
mod backup;
mod best_round;
mod catalogue;
mod code;
mod cohort_checks;
mod copy;
pub(crate) mod deleted_runs;
mod deletion;
mod download;
mod evaluation;
mod export;
mod initial_model;
mod ledger;
mod link_test;
mod masked;
mod operator;
mod preferred_masks;
mod projects;
mod relay_sum;
mod restart;
mod rollback;
mod routes;
mod server_step;
mod sessions;
mod signature;
mod site_check;
mod store_wait;
mod submit;
mod unlearning;
mod upload;
mod visibility;
mod weights;

pub(crate) use deletion::{enforce_retention, sweep_deleted_vectors};
pub(crate) use link_test::LinkTester;
pub(crate) use restart::restart_run;
pub(crate) use routes::FleetRoutes;
pub(crate) use submit::validate;
pub(crate) use weights::InitialModelUploads;

use crate::{
    fleet::{Fleet, RunHandle},
    relay::Relay,
    run::RunContext,
};
use platform::sync::lock;
use proto::v1::ErrorCode;
use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
};
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;
use tonic::Status;

/// The state behind all gRPC services of one coordinator.
#[derive(Clone)]
pub(crate) struct CoordinatorService {
    pub(crate) parts: RunContext,
    /// The tasks of sessions, transfers and runs. The coordinator waits for them on shutdown.
    pub(crate) tasks: TaskTracker,
    /// Serialises submissions, so that run numbers are assigned in order.
    pub(crate) submission: Arc<Mutex<()>>,
    /// Uploaded initial models that wait for their runs.
    pub(crate) arrivals: Arc<InitialModelUploads>,
    /// For each run, the round up to which workers' claims have been checked for a rollback.
    pub(crate) compared: Arc<std::sync::Mutex<BTreeMap<String, u64>>>,
    pub(crate) checks: Arc<site_check::PendingChecks>,
    pub(crate) code_uploads: Arc<code::CodeUploads>,
    /// Present if this process is a relay for an upstream coordinator.
    pub(crate) relay: Option<Arc<Relay>>,
}

impl CoordinatorService {
    pub(crate) fn fleet(&self) -> &Arc<Fleet> {
        &self.parts.fleet
    }

    /// Locks the cache of checked claims, which avoids repeating the check for thousands of workers.
    fn compared(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        lock(&self.compared)
    }
}

/// Returns the run with an id that [`CoordinatorService::run_for`] has resolved, unless it was deleted since.
fn run_by_id(fleet: &Fleet, id: &str) -> Result<RunHandle, Status> {
    fleet.run_by_id(id).ok_or_else(|| deleted_runs::status(format!("run `{id}` was deleted just now")))
}

/// Runs work that reads or writes the store on a blocking thread.
async fn blocking<T: Send + 'static>(
    parts: &RunContext,
    work: impl FnOnce(&RunContext) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let parts = parts.clone();
    let done = tokio::task::spawn_blocking(move || work(&parts)).await;
    done.map_err(|error| ErrorCode::Store.status(error.to_string()))?
}

/// Returns the caller of a request.
fn peer_of<T>(request: &tonic::Request<T>) -> Result<crate::access::transport::RemotePeer, Status> {
    let peer = request.extensions().get().cloned();
    peer.ok_or_else(|| Status::internal("the connection has no peer information"))
}

fn draining() -> Status {
    ErrorCode::Draining.status("the coordinator is shutting down or handing over to a standby")
}
