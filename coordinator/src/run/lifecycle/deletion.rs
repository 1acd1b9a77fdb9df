//! The part of a run's deletion that its actor performs. The actor is the only writer of the run's rows, so no
//! write can follow the deletion.

use crate::{
    Clock,
    fleet::command::{DeletionError, DeletionRequest},
    run::actor::RunActor,
    store::delete_run_rows,
};
use proto::v1::{DeletedRuns, coordinator_message::Body};
use std::{ops::ControlFlow, sync::Arc};

/// Deletes the run's rows and replies. Breaks if the actor must exit without writing anything more.
pub(crate) async fn delete(actor: &mut RunActor, request: DeletionRequest) -> ControlFlow<()> {
    let result = if !actor.record.has_ended() {
        Err(DeletionError::Active)
    } else if actor.commit_lock.is_taken {
        Err(DeletionError::Committing)
    } else {
        let store = Arc::clone(&actor.parts.store);
        let record = actor.record.clone();
        let note = request.note;
        tokio::task::spawn_blocking(move || delete_run_rows(&store, &record, note, Clock::unix_ms()))
            .await
            .map_err(|error| error.to_string())
            .and_then(|deleted| deleted.map_err(|error| error.to_string()))
            .map_err(DeletionError::Store)
    };
    if result.is_ok() {
        // A site that is offline asks when it reconnects.
        for worker in actor.record.members.clone() {
            actor.send(&worker, Body::Deleted(DeletedRuns { runs: vec![actor.record.id.clone()] }));
        }
    }
    let next = if result.is_ok() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    let _ = request.reply.send(result);
    next
}
