//! Fails the runs whose vector files are missing or damaged, so that all other runs can continue.

use super::{BlobStore, RunRecord, Store, StoreError, StoredEvent, StoredRunState};
use proto::event::RunEvent;

/// The prefix of the failure reason for a missing or damaged file. Such a run has released nothing since, so
/// it can be resumed even if it is private.
const DAMAGED: &str = "a file is lost: ";

/// Returns whether a run failed because of a missing or damaged file.
pub(crate) fn is_damage(reason: &str) -> bool {
    reason.starts_with(DAMAGED)
}

/// Checks that every vector of a run exists and is intact.
///
/// # Errors
/// Names the first vector that is not.
pub(crate) fn verify_vectors(blobs: &BlobStore, run: &RunRecord) -> Result<(), StoreError> {
    run.digests().into_iter().try_for_each(|digest| blobs.verify(digest))
}

/// Loads all runs in order of submission. Marks an unfinished run as failed if one of its vectors is lost. It
/// can be resumed once the file is restored.
///
/// # Errors
/// Fails if the database does.
pub(crate) fn load_verified_runs(store: &Store, now_ms: u64) -> Result<Vec<RunRecord>, StoreError> {
    let mut runs = store.runs()?;
    for run in &mut runs {
        if !matches!(run.state, StoredRunState::Active {} | StoredRunState::Paused {}) {
            continue;
        }
        let Err(error) = verify_vectors(store.blobs(), run) else { continue };
        let reason = format!(
            "{DAMAGED}{error}; `starling run resume {}` continues the run once the file is restored",
            run.id
        );
        tracing::error!(run = run.id, reason, "the run has failed");
        run.state = StoredRunState::Failed { reason: reason.clone() };
        let sequence = store.next_sequence(&run.id)?;
        let failed = StoredEvent { sequence, time_ms: now_ms, event: RunEvent::Failed { reason } };
        store.save(run, &[failed], None)?;
    }
    Ok(runs)
}
