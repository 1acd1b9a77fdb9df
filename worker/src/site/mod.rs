//! The site layer: the owner's controls on what a job may read and send, and the site's own records.
//!
//! It knows no transport. The coordinator session (`driver`) and the gossip node (`peer`) both run their jobs through it.
//! A job is admitted by `gateway` and charged by `privacy_account`. It gives `gateway` a `description` of its result,
//! which is checked against the policy and written to `disclosures` before the result can be sent.

pub mod admission;
pub(crate) mod analysed_rows;
pub mod budget;
pub mod catalogue;
pub(crate) mod check;
pub mod code;
pub mod consent;
pub(crate) mod data_description;
pub(crate) mod description;
pub mod disclosures;
pub(crate) mod disk;
pub(crate) mod expressions;
pub(crate) mod facts;
pub(crate) mod gateway;
pub(crate) mod jobs;
pub(crate) mod json_lines;
pub mod ledger;
pub mod ledger_loss;
pub(crate) mod limits;
pub(crate) mod model_states;
pub(crate) mod noised_scales;
pub(crate) mod noised_scores;
pub(crate) mod one_stage_fits;
pub(crate) mod owner_warnings;
pub mod people;
pub mod pretrained;
pub(crate) mod privacy_account;
pub mod record_counting;
pub mod results;
pub(crate) mod scores;
mod settings;
pub(crate) mod snapshots;

use crate::message::decline_reason;
use causes::{Code, Message, PublicMessage};
use proto::{cause::general_code, v1::DeclineReason};
use spec::{SpecError, schema::MIN_REPORTED_ROWS};
use std::time::SystemTime;
use training::TrainError;

/// Reason why a job did not complete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JobError {
    /// The job is obsolete or the process is stopping.
    #[error("cancelled")]
    Cancelled,
    /// The job is declined for a reason that does not depend on the site's records.
    #[error("{1}")]
    Declined(DeclineReason, PublicMessage),
    /// The job failed in a way that may depend on the site's records. It may only be reported through
    /// [`gateway::JobPermit::disclose`].
    #[error("{}", .1.disclose(MIN_REPORTED_ROWS))]
    Failed(DeclineReason, Message),
}

impl JobError {
    /// Creates a [`Self::Declined`] that has no more specific code than its `reason`.
    pub(crate) fn declined(reason: DeclineReason, text: String) -> Self {
        Self::Declined(reason, PublicMessage { text, cause: general_code(reason).into() })
    }

    /// Creates a [`Self::Failed`] that has no more specific code than its `reason`.
    pub(crate) fn failed(reason: DeclineReason, text: String) -> Self {
        Self::Failed(reason, Message::from_text(general_code(reason), text))
    }

    pub(crate) fn panicked(panic: impl std::fmt::Display) -> Self {
        Self::Failed(DeclineReason::Training, Message::new(Code::WorkerPanicked).public("panic", panic))
    }

    /// Replaces the text of a failure to read data with its typed form, if there is one.
    pub(crate) fn with_message(self, typed: Option<Message>) -> Self {
        match (self, typed) {
            (Self::Failed(reason, _), Some(message)) => Self::Failed(reason, message),
            (other, _) => other,
        }
    }
}

impl From<TrainError> for JobError {
    fn from(error: TrainError) -> Self {
        if let TrainError::Source { text, .. } = &error {
            // Log the full text locally only, because it may quote a cell.
            tracing::warn!("the data cannot be read: {text}");
        }
        decline_reason(&error).map_or(Self::Cancelled, |reason| Self::failed(reason, error.without_cells()))
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(crate) fn spec_error(error: SpecError) -> JobError {
    JobError::declined(DeclineReason::Spec, error.to_string())
}

pub(crate) fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
