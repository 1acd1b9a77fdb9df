//! Answers operators while a run's actor cannot, because it waits for the store or has panicked.

use super::draining;
use crate::{
    fleet::{RunHandle, command::ActorCommand},
    store::{Store, evaluations},
};
use proto::v1::{ErrorCode, RunDetail};
use std::{sync::Arc, time::Duration};
use tokio::sync::oneshot;
use tonic::Status;

/// How long the actor of a waiting run gets to report its status.
const SHOW_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the actor of a waiting run gets to perform a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns a run's full status. If the actor is blocked, the cohort and the approvals are left out.
pub(super) async fn show_run(store: &Arc<Store>, run: RunHandle) -> Result<RunDetail, Status> {
    let reply = tokio::select! {
        biased;
        detail = run.ask(|reply| ActorCommand::Show { reply }) => Ok(detail),
        reason = run.shared.store_wait.lasts(SHOW_TIMEOUT) => Err(reason),
    };
    let mut detail = match reply {
        Ok(Some(detail)) => detail,
        Ok(None) if run.crash_reason().is_none() => return Err(draining()),
        _ => {
            let (store, run) = (Arc::clone(store), run.clone());
            let read = tokio::task::spawn_blocking(move || stored_detail(&store, &run)).await;
            read.map_err(|error| ErrorCode::Store.status(error.to_string()))?
        }
    };
    detail.summary = detail.summary.map(|summary| run.explain(summary));
    Ok(detail)
}

fn stored_detail(store: &Store, run: &RunHandle) -> RunDetail {
    // If the store cannot even be read, the summary says why.
    let rounds = store.metrics(&run.shared.id).unwrap_or_default();
    let mut metrics: Vec<String> =
        rounds.iter().filter_map(|round| serde_json::to_string(round).ok()).collect();
    if run.shared.spec.evaluation.federated {
        evaluations::attach(store, &run.shared.id, &rounds, &mut metrics);
    }
    let summary = Some(run.summary.borrow().clone());
    RunDetail {
        summary,
        spec: run.shared.spec.to_json(),
        metrics,
        alerts: run.alerts.borrow().clone(),
        ..RunDetail::default()
    }
}

/// Sends an operator's command, and returns the reply once the command is durable.
pub(super) async fn command_run<T>(
    run: &RunHandle,
    command: impl FnOnce(oneshot::Sender<T>) -> ActorCommand,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        reply = run.ask(command) => reply.ok_or_else(|| no_reply(run)),
        reason = run.shared.store_wait.lasts(COMMAND_TIMEOUT) => Err(ErrorCode::Store.status(format!(
            "run `{}` has not performed the command yet, and may do so when it resumes: {reason}",
            run.shared.id
        ))),
    }
}

/// Explains why a run's actor has exited without a reply.
pub(super) fn no_reply(run: &RunHandle) -> Status {
    run.crash_reason().map_or_else(draining, |reason| ErrorCode::State.status(reason))
}

/// Rejects a command for ended runs if the run waits for the store. Asking its actor would hold up all deletions.
pub(super) fn check_not_waiting(run: &RunHandle) -> Result<(), Status> {
    let Some(reason) = run.shared.store_wait.reason().filter(|_| !run.has_ended()) else { return Ok(()) };
    let id = &run.shared.id;
    Err(ErrorCode::State
        .status(format!("run `{id}` has not ended ({reason}); `starling run cancel {id}` ends it")))
}
