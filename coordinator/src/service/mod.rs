//! The gRPC services. They validate requests, convert them to commands for the runs, and send the replies.

mod access;
mod backup;
mod best_round;
mod cohort_checks;
pub(crate) mod deleted_runs;
mod deletion;
mod download;
mod evaluation;
mod export;
mod initial_model;
mod ledger;
mod masked;
mod operator;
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
mod weights;

pub(crate) use best_round::no_evaluation_warning;
pub(crate) use deletion::{enforce_retention, sweep_deleted_vectors};
pub(crate) use restart::restart_run;
pub(crate) use routes::FleetRoutes;
pub(crate) use upload::UploadReplies;
pub(crate) use weights::InitialModelUploads;

use crate::{
    fleet::Fleet,
    relay::Relay,
    run::{RunContext, RunHandle},
};
use proto::v1::ErrorCode;
use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, PoisonError},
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
    /// Present if this process is a relay for an upstream coordinator.
    pub(crate) relay: Option<Arc<Relay>>,
}

impl CoordinatorService {
    pub(crate) fn fleet(&self) -> &Arc<Fleet> {
        &self.parts.fleet
    }

    /// Locks the cache of checked claims, which avoids repeating the check for thousands of workers.
    fn compared(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.compared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Finds a run by id or name. The error lists the known runs.
fn find_run(fleet: &Fleet, id: &str) -> Result<RunHandle, Status> {
    fleet.run(id).ok_or_else(|| {
        let short: String = id.chars().take(80).collect();
        let runs = fleet.runs();
        let named: Vec<String> =
            runs.iter().filter(|run| run.shared.spec.name == id).map(id_and_state).collect();
        if !named.is_empty() {
            let text = format!(
                "{} runs are called `{short}`; name one by its id: {}",
                named.len(),
                join_newest(&named)
            );
            return ErrorCode::NotFound.status(text);
        }
        if let Some(text) = deleted_runs::explain(&fleet.store, id) {
            return ErrorCode::NotFound.status(text);
        }
        let known: Vec<String> = runs.iter().map(|run| run.shared.id.clone()).collect();
        let known = if known.is_empty() { "there are none".to_owned() } else { join_newest(&known) };
        ErrorCode::NotFound.status(format!("no run `{short}`; known runs: {known}"))
    })
}

/// Joins the last few runs of a list. An error is sent in a header, so its size is limited.
fn join_newest(runs: &[String]) -> String {
    const LISTED: usize = 20;
    match runs.len().saturating_sub(LISTED) {
        0 => runs.join(", "),
        older => format!("{} and {older} older ones", runs[older..].join(", ")),
    }
}

/// Formats a run's id and state, for an error about an ambiguous name.
fn id_and_state(run: &RunHandle) -> String {
    let summary = run.summary.borrow();
    format!("{} ({})", summary.id, page::describe::state(summary.state))
}

/// Returns the caller of a request.
fn peer_of<T>(request: &tonic::Request<T>) -> Result<crate::transport::RemotePeer, Status> {
    let peer = request.extensions().get().cloned();
    peer.ok_or_else(|| Status::internal("the connection has no peer information"))
}

fn draining() -> Status {
    ErrorCode::Draining.status("the coordinator is shutting down")
}
