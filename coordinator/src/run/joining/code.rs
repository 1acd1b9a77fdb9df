//! Sends a run's code to the workers that are offered it.

use crate::{run::RunContext, store::code};
use proto::v1::{CodeArchive, CoordinatorMessage, coordinator_message::Body};
use spec::plan::RunPlan;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Sends the run's code, if it has any. A worker that does not receive it refuses the offer, and says why.
pub(crate) async fn deliver(parts: &RunContext, run: &RunPlan, worker: &str) {
    let Some(digest) = run.code_digest().map(str::to_owned) else { return };
    let store = Arc::clone(&parts.store);
    match spawn_blocking(move || code::archive(&store, &digest)).await {
        Ok(Ok(Some(archive))) => {
            parts.fleet.send(worker, CoordinatorMessage { body: Some(Body::Code(CodeArchive { archive })) });
        }
        other => tracing::error!(run = run.name, ?other, "the run's code cannot be read from the store"),
    }
}

/// Returns why a run fails if no site could build the model of its code. Unlike an installed script, no owner can repair it.
pub(super) fn failure_to_start(run: &RunPlan, machine: &crate::machine::RoundMachine) -> Option<String> {
    run.code_digest()?;
    let (worker, why) = machine.model_search().filter(|search| search.asked().is_none())?.refusal()?;
    Some(format!(
        "no site could send the initial weights ({worker}: {why}); `starling run check --code DIR --sites` tests the code, and \
         `starling run resume` asks the sites again"
    ))
}
