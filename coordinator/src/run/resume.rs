//! Runs that go on after their end, on an operator's word: the record that each goes on with, or why it cannot.

use crate::store::{RunRecord, Store, Stored, is_damage, verify_vectors};
use std::sync::Arc;

/// Why a run does not go on, to be read after its name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResumeError {
    /// Only a failed run can be tried once more.
    #[error("is {state}")]
    NotFailed {
        /// State of the run in a word.
        state: &'static str,
    },
    /// Only a finished run can get more rounds.
    #[error("is {state}; only a finished run can be extended")]
    NotFinished {
        /// State of the run in a word.
        state: &'static str,
    },
    /// The rounds of a private run are paid for once.
    #[error(
        "has failed, and its privacy is accounted for; begin another one with its model, which the ledger admits or \
         refuses: `starling run submit FILE --from {run}`"
    )]
    PaidAndFailed {
        /// Id of the run.
        run: String,
    },
    /// A private run has promised its number of rounds.
    #[error(
        "has promised its privacy for {rounds} rounds; begin another one with its model, which the ledger admits or \
         refuses: `starling run submit FILE --from {run}`"
    )]
    Promised {
        /// Rounds in its run file.
        rounds: u64,
        /// Id of the run.
        run: String,
    },
    /// There is nothing to reset.
    #[error("keeps no client state; resume it without `--reset-client-state`")]
    NoStates,
    /// What a private run promises depends on the rounds that each worker was counted in.
    #[error("is private, and its client states cannot begin anew; begin another run with its model instead")]
    PrivateStates,
    /// Files of a failed run are damaged, or nothing can be made of its record.
    #[error("cannot go on: {0}")]
    Damaged(String),
    /// The run file does not allow so many rounds.
    #[error("cannot be extended: {0}")]
    Rounds(String),
}

/// The record with which a failed run goes on after its last committed round. `state`: the run's in a word.
pub(super) async fn revived(
    store: &Arc<Store>,
    record: &RunRecord,
    state: &'static str,
) -> Result<RunRecord, ResumeError> {
    let Stored::Failed { reason } = &record.state else {
        return Err(ResumeError::NotFailed { state });
    };
    if record.spec.privacy.is_some() && !is_damage(reason) {
        return Err(ResumeError::PaidAndFailed { run: record.id.clone() });
    }
    let mut record = RunRecord { state: Stored::Active {}, ..record.clone() };
    // Where a lost file was found at the start, nobody has done that.
    record.end_secure_run();
    let store = Arc::clone(store);
    let checked = record.clone();
    let whole = tokio::task::spawn_blocking(move || verify_vectors(store.blobs(), &checked)).await;
    let damaged = |error: &dyn std::fmt::Display| ResumeError::Damaged(error.to_string());
    whole.map_err(|error| damaged(&error))?.map_err(|error| damaged(&error))?;
    Ok(record)
}

/// The record with which a finished run goes on for more rounds, with all that it keeps. `state`: the run's in a
/// word.
pub(super) fn extended(
    record: &RunRecord,
    state: &'static str,
    rounds: u64,
) -> Result<RunRecord, ResumeError> {
    if !matches!(record.state, Stored::Finished { .. }) {
        return Err(ResumeError::NotFinished { state });
    }
    if record.spec.privacy.is_some() {
        return Err(ResumeError::Promised { rounds: record.spec.rounds, run: record.id.clone() });
    }
    if rounds == 0 {
        return Err(ResumeError::Rounds("expected at least one more round".to_owned()));
    }
    let mut record = RunRecord { state: Stored::Active {}, ..record.clone() };
    record.spec.rounds = record.round.saturating_add(rounds);
    record.spec.check().map_err(|error| ResumeError::Rounds(error.to_string()))?;
    Ok(record)
}
