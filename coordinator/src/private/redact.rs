//! Redacts the event log of a run with a secret cohort. Privacy amplification by sampling holds only if
//! readers do not learn who was sampled.

use proto::event::{RoundMetrics, RunEvent};

/// Removes everything from an event that reveals who took part. Returns `None` if the whole event must be
/// withheld.
pub fn redact(event: RunEvent) -> Option<RunEvent> {
    match event {
        RunEvent::RoundOpened { round, deadline_s, .. } => {
            Some(RunEvent::RoundOpened { round, cohort: Vec::new(), deadline_s })
        }
        RunEvent::RoundCommitted { round, model_digest, .. } => {
            Some(RunEvent::RoundCommitted { round, participants: 0, model_digest })
        }
        // Even a rejection is withheld, because it reveals the round for which the worker was sampled.
        RunEvent::UpdateApplied { .. }
        | RunEvent::UpdateBuffered { .. }
        | RunEvent::UpdateRejected { .. }
        | RunEvent::WorkerDeclined { .. }
        | RunEvent::WorkerLost { .. }
        | RunEvent::WorkerReturned { .. }
        | RunEvent::WorkerStuck { .. }
        | RunEvent::Late { .. }
        | RunEvent::RoundShort { .. } => None,
        other => Some(other),
    }
}

/// Removes everything from a round's metrics that reveals how many workers took part.
pub fn redact_metrics(metrics: &mut RoundMetrics) {
    (metrics.participants, metrics.rejected) = (0, 0);
    (metrics.bytes_down, metrics.bytes_up) = (0, 0);
    metrics.clients = None;
    metrics.by_worker.clear();
}
