//! Maps a run's outcome to its stored state, its last log event and the message for workers.

use crate::{
    machine::RunOutcome,
    store::{RunRecord, StoredRunState},
};
use algorithms::MODEL;
use proto::{
    event::{BestRound, RunEvent},
    v1::AbandonReason,
};

/// The stored state, log event and worker message for a run that has ended.
#[derive(Debug)]
pub(crate) struct RunEnding {
    /// The state to store in the run record.
    pub(crate) state: StoredRunState,
    /// The event to log.
    pub(crate) event: RunEvent,
    /// The reason that is sent to workers.
    pub(crate) reason: AbandonReason,
}

impl RunEnding {
    /// Describes a run that ends after the last round in `record`.
    pub(crate) fn new(end: RunOutcome, record: &RunRecord, best: Option<BestRound>) -> Self {
        // Computed lazily, because a cancelled or failed run may have no model.
        let model_digest = || record.vectors[MODEL];
        let rounds = record.round;
        let finished = |reason: Option<String>| Self {
            state: StoredRunState::Finished { reason: reason.clone() },
            event: RunEvent::Finished { rounds, model_digest: model_digest(), reason, best },
            reason: AbandonReason::Finished,
        };
        match end {
            RunOutcome::Finished => finished(None),
            RunOutcome::Stopped(reason) => finished(Some(reason)),
            RunOutcome::Cancelled => Self {
                state: StoredRunState::Cancelled {},
                event: RunEvent::Cancelled {},
                reason: AbandonReason::Cancelled,
            },
            RunOutcome::Exhausted(reason) => Self {
                state: StoredRunState::Exhausted { reason: reason.clone() },
                event: RunEvent::Exhausted { rounds, reason, model_digest: model_digest() },
                reason: AbandonReason::Finished,
            },
            RunOutcome::Failed(reason) => Self {
                state: StoredRunState::Failed { reason: reason.clone() },
                event: RunEvent::Failed { reason },
                reason: AbandonReason::Failed,
            },
        }
    }
}
