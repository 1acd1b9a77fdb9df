//! Alerts about training that changes nothing, such as a custom loop that only takes steps in its first round.

use crate::store::RunRecord;
use proto::{alert::AlertKind, event::RunEvent, v1::RunAlert};

/// Returns the alert for an update of all zeros from `worker`, or for an aggregate of all zeros if it is `None`.
///
/// A private run has none, because a worker may hide a failure behind such an update. Neither has a run whose tensors
/// are all personal, because all its updates are zero.
pub(crate) fn alert(record: &RunRecord, round: u64, worker: Option<&str>) -> Option<RunEvent> {
    let personal = record.spec.personal_tensors(&record.tensors).ok().flatten();
    if record.spec.pipeline().is_private() || personal.is_some_and(|personal| personal.shared().is_empty()) {
        return None;
    }
    let updates = worker
        .map_or_else(|| "the sum of the updates".to_owned(), |worker| format!("the update of {worker}"));
    let detail = format!("round {round}: {updates} is all zeros and changed nothing");
    let remedy = "check that the training loop takes steps in every round, and the learning rate";
    let alert = RunAlert::new(AlertKind::EmptyUpdate, worker.unwrap_or_default(), detail, remedy);
    Some(RunEvent::Alert { alert, cause: None })
}
