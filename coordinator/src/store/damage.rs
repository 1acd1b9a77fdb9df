//! Runs whose vectors are missing or damaged: they fail, and all others go on.

use super::{Blobs, RunRecord, Store, StoreError, Stored, StoredEvent};
use proto::event::RunEvent;

/// Beginning of the reason of a run that failed because a file of its was missing or damaged: nothing was released
/// since, so that a private run can go on, too.
const DAMAGED: &str = "a file is lost: ";

/// Whether a run failed for want of a file.
pub(crate) fn is_damage(reason: &str) -> bool {
    reason.starts_with(DAMAGED)
}

/// Whether every vector that a run needs is there, and whole.
///
/// # Errors
/// Names the first one that is not.
pub(crate) fn verify_vectors(blobs: &Blobs, run: &RunRecord) -> Result<(), StoreError> {
    run.digests().into_iter().try_for_each(|digest| blobs.verify(digest))
}

/// Every run, in order of submission. One that was not over and has lost a vector has failed: it can go on once
/// the file is back.
///
/// # Errors
/// If the database fails.
pub(crate) fn sound_runs(store: &Store, now_ms: u64) -> Result<Vec<RunRecord>, StoreError> {
    let mut runs = store.runs()?;
    for run in &mut runs {
        if !matches!(run.state, Stored::Active {} | Stored::Paused {}) {
            continue;
        }
        let Err(error) = verify_vectors(store.blobs(), run) else { continue };
        let reason =
            format!("{DAMAGED}{error}; `starling run resume {}` goes on once it is restored", run.id);
        tracing::error!(run = run.id, reason, "the run has failed");
        run.state = Stored::Failed { reason: reason.clone() };
        let sequence = store.next_sequence(&run.id)?;
        let failed = StoredEvent { sequence, time_ms: now_ms, event: RunEvent::Failed { reason } };
        store.save(run, &[failed], None)?;
    }
    Ok(runs)
}
