//! `starling run delete`: deletes a run that has ended and frees its storage.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    table,
    terminal::output,
};
use causes::CommandError;
use proto::v1::{RunDeletion, RunRequest};
use serde_json::json;
use std::time::Duration;
use tonic::Request;

/// Timeout of the call, during which the coordinator may remove a long log and large files.
const DELETION_TIMEOUT: Duration = Duration::from_mins(10);

/// Deletes a run and prints what that freed.
pub(super) async fn delete(run: &str, remote: &RemoteArgs) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let mut request = Request::new(RunRequest { run: run.to_owned() });
    request.set_timeout(DELETION_TIMEOUT);
    let RunDeletion { run, rounds, freed_bytes } = match operator.client.delete_run(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Err(operator.run_failure(run, &status).await),
    };
    if remote.json {
        return output::line(json!({ "run": run, "rounds": rounds, "freed_bytes": freed_bytes }));
    }
    let rounds = table::pluralise(rounds as usize, "round");
    output::line(format!("deleted {run} ({rounds}); {} of model files freed", table::bytes(freed_bytes)))
}
