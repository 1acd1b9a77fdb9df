//! Resumes a failed run or extends a finished one at an operator's request.

use crate::{
    fleet::command::ResumeError,
    store::{RunRecord, Store, StoredRunState, is_damage, verify_vectors},
};
use std::sync::Arc;

/// Returns the record with which a failed run resumes after its last committed round. `state` names the run's
/// state for error messages.
pub(super) async fn resumed_record(
    store: &Arc<Store>,
    record: &RunRecord,
    state: &'static str,
) -> Result<RunRecord, ResumeError> {
    let StoredRunState::Failed { .. } = &record.state else {
        return Err(ResumeError::NotFailed { state });
    };
    if record.spec.pipeline().is_evaluation() && record.round > 0 {
        return Err(ResumeError::Evaluated { run: record.id.clone() });
    }
    if record.spec.pipeline().is_private() && !is_damage(&record.state) {
        // Sites keep their noised answers, and sending one again is free.
        let is_analysis = record.spec.pipeline().is_analysis();
        let is_uncharged = record.spec.charges_workers() && record.members.is_empty();
        if is_analysis && record.may_be_unmasked() {
            return Err(ResumeError::PrivateAnalysis);
        }
        if !is_analysis && !is_uncharged {
            return Err(ResumeError::PaidAndFailed { run: record.id.clone() });
        }
    }
    let mut record = RunRecord { state: StoredRunState::Active {}, ..record.clone() };
    // This has not happened yet if the run failed at startup because of a missing file.
    record.end_secure_run();
    let store = Arc::clone(store);
    let checked = record.clone();
    let whole = tokio::task::spawn_blocking(move || verify_vectors(store.blobs(), &checked)).await;
    let damaged = |error: &dyn std::fmt::Display| ResumeError::Damaged(error.to_string());
    whole.map_err(|error| damaged(&error))?.map_err(|error| damaged(&error))?;
    Ok(record)
}

/// Returns the record with which a finished run continues for `rounds` more rounds. `state` names the run's
/// state for error messages.
pub(super) fn extended_record(
    record: &RunRecord,
    state: &'static str,
    rounds: u64,
) -> Result<RunRecord, ResumeError> {
    if !matches!(record.state, StoredRunState::Finished { .. }) {
        return Err(ResumeError::NotFinished { state });
    }
    if record.spec.pipeline().is_analysis() {
        return Err(ResumeError::Analysed);
    }
    if record.spec.pipeline().is_private() {
        return Err(ResumeError::Promised { rounds: record.spec.rounds, run: record.id.clone() });
    }
    if record.spec.pipeline().is_evaluation() {
        return Err(ResumeError::Evaluated { run: record.id.clone() });
    }
    if rounds == 0 {
        return Err(ResumeError::Rounds("expected at least one more round".to_owned()));
    }
    let mut record = RunRecord { state: StoredRunState::Active {}, ..record.clone() };
    record.spec.rounds = record.round.saturating_add(rounds);
    record.spec.check().map_err(|error| ResumeError::Rounds(error.to_string()))?;
    Ok(record)
}
