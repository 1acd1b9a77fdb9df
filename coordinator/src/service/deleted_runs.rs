//! Answers operators and workers that ask about a deleted run.

use super::visibility::is_known_to;
use crate::{
    access::Caller,
    run::RunContext,
    store::{Store, Tombstone, tombstone, tombstones},
};
use proto::v1::{CoordinatorMessage, DeletedRuns, StoredRuns, coordinator_message::Body};

/// The most runs of one request that are looked up. Workers split longer lists.
const RUNS_MAX: usize = 1_024;

/// Reports to a worker which of the runs that it stores were deleted. A run that is merely unknown is not reported,
/// because this coordinator may have been restored from an older backup.
pub(super) async fn report(parts: &RunContext, worker: String, stored: StoredRuns) {
    let parts = parts.clone();
    let reply = move || {
        let is_deleted = |id: &String| {
            parts.fleet.run_by_id(id).is_none()
                && tombstone(&parts.store, id).is_ok_and(|deleted| deleted.is_some())
        };
        let runs: Vec<String> = stored.runs.into_iter().take(RUNS_MAX).filter(is_deleted).collect();
        if !runs.is_empty() {
            parts.fleet.send(&worker, CoordinatorMessage { body: Some(Body::Deleted(DeletedRuns { runs })) });
        }
    };
    let _ = tokio::task::spawn_blocking(reply).await;
}

/// Returns the error for a deleted run, after which clients suggest no other run.
pub(crate) fn status(explanation: String) -> tonic::Status {
    proto::cause::with_code(proto::v1::ErrorCode::NotFound.status(explanation), causes::Code::RunDeleted)
}

/// Explains that the run with this id, or else the newest run with this name, was deleted.
pub(crate) fn explain(store: &Store, caller: &Caller, run: &str) -> Option<String> {
    let is_known = |deleted: &Tombstone| is_known_to(&store.projects, caller, &deleted.id);
    let has_name = |deleted: &Tombstone| deleted.id == format!("{run}-{}", deleted.number);
    let by_name = || {
        tombstones(store)
            .ok()?
            .into_iter()
            .filter(has_name)
            .filter(is_known)
            .max_by_key(|deleted| deleted.number)
    };
    let Tombstone { id, rounds, .. } = tombstone(store, run).ok()?.filter(is_known).or_else(by_name)?;
    let subject = if id == run { "it".to_owned() } else { format!("`{id}`") };
    let rounds = page::table::pluralise(rounds as usize, "round");
    Some(format!(
        "no run `{run}`: {subject} had {rounds} and was deleted; `starling audit` shows when and by whom"
    ))
}
