//! Resumes a failed run or extends a finished one at an operator's request.

use crate::store::{RunRecord, Store, StoredRunState, is_damage, verify_vectors};
use std::sync::Arc;

/// The reason why a run cannot continue. The message is printed after the run's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResumeError {
    /// Only a failed run can be resumed.
    #[error("is {state}")]
    NotFailed {
        /// The name of the run's state.
        state: &'static str,
    },
    /// Only a finished run can get more rounds.
    #[error("is {state}; only a finished run can be extended")]
    NotFinished {
        /// The name of the run's state.
        state: &'static str,
    },
    /// A failed private run cannot be resumed, because its rounds are charged to the budget only once.
    #[error(
        "is private and cannot be resumed after a failure; start a new run from its model, if the privacy \
         budget allows: `starling run submit FILE --from {run}`"
    )]
    PaidAndFailed {
        /// Id of the run.
        run: String,
    },
    /// A private run's guarantee covers a fixed number of rounds.
    #[error(
        "has a privacy guarantee for {rounds} rounds only; start a new run from its model, if the privacy \
         budget allows: `starling run submit FILE --from {run}`"
    )]
    Promised {
        /// The number of rounds in the run file.
        rounds: u64,
        /// Id of the run.
        run: String,
    },
    /// An evaluation-only run evaluates its model once.
    #[error("has already evaluated its model; to repeat that, use `starling run submit FILE --from {run}`")]
    Evaluated {
        /// Id of the run.
        run: String,
    },
    /// An analysis ends with its result.
    #[error("is an analysis, which has no more rounds to run; submit a new run file instead")]
    Analysed,
    /// Workers never mask their answer to one question twice, and the noise is calibrated for one answer.
    #[error(
        "is a private analysis whose masked answers can no longer be unmasked; submit it again, if the privacy budget allows"
    )]
    PrivateAnalysis,
    /// The run has no client state to reset.
    #[error("keeps no client state; resume it without `--reset-client-state`")]
    NoStates,
    /// A private run's guarantee depends on the rounds in which each worker took part.
    #[error("is private, and its client states cannot be reset; start a new run from its model instead")]
    PrivateStates,
    /// The run's files are damaged, or its record is invalid.
    #[error("cannot be resumed: {0}")]
    Damaged(String),
    /// A shutdown or a cancellation ended the wait for disk space.
    #[error("was interrupted while it waited for disk space")]
    Interrupted,
    /// The new number of rounds is invalid.
    #[error("cannot be extended: {0}")]
    Rounds(String),
}

/// Returns the record with which a failed run resumes after its last committed round. `state` names the run's
/// state for error messages.
pub(super) async fn resumed_record(
    store: &Arc<Store>,
    record: &RunRecord,
    state: &'static str,
) -> Result<RunRecord, ResumeError> {
    let StoredRunState::Failed { reason } = &record.state else {
        return Err(ResumeError::NotFailed { state });
    };
    if record.spec.pipeline().is_evaluation() && record.round > 0 {
        return Err(ResumeError::Evaluated { run: record.id.clone() });
    }
    if record.spec.pipeline().is_private() && !is_damage(reason) {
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
