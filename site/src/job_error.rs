//! The ways in which a job fails, by what the site may say about the failure.

use crate::{client_state, message::decline_reason, results, secure};
use causes::{Code, Message, PublicMessage};
use proto::{cause::general_code, v1::DeclineReason};
use spec::{SpecError, schema::MIN_REPORTED_ROWS};
use training::TrainError;

/// Reason why a job did not complete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobError {
    /// The job is obsolete or the process is stopping.
    #[error("cancelled")]
    Cancelled,
    /// The job only confirms a run, and has passed its checks.
    #[error("confirmed")]
    Confirmed(Option<proto::v1::QueryLimit>),
    /// The job is declined for a reason that does not depend on the site's records.
    #[error("{1}")]
    Declined(DeclineReason, PublicMessage),
    /// The job failed in a way that may depend on the site's records. It may only be reported through
    /// [`crate::gateway::JobPermit::disclose`].
    #[error("{}", .1.disclose(MIN_REPORTED_ROWS))]
    Failed(DeclineReason, Message),
}

impl JobError {
    /// Creates a [`Self::Declined`] that has no more specific code than its `reason`.
    pub fn declined(reason: DeclineReason, text: String) -> Self {
        Self::Declined(reason, PublicMessage { text, cause: general_code(reason).into() })
    }

    /// Creates a [`Self::Failed`] that has no more specific code than its `reason`.
    pub fn failed(reason: DeclineReason, text: String) -> Self {
        Self::Failed(reason, Message::from_text(general_code(reason), text))
    }

    /// Creates the refusal of a disclosure rule. Its text names the rule and the columns, but no count and no value.
    pub fn disclosure(text: String) -> Self {
        Self::Failed(DeclineReason::Data, Message::from_text(Code::DisclosureRule, text))
    }

    pub fn panicked(panic: impl std::fmt::Display) -> Self {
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
        if let TrainError::Disclosure(text) = error {
            return Self::disclosure(text);
        }
        if let TrainError::Source { text, .. } = &error {
            // Log the full text locally only, because it may quote a cell.
            tracing::warn!("the data cannot be read: {text}");
        }
        decline_reason(&error).map_or(Self::Cancelled, |reason| Self::failed(reason, error.without_cells()))
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub fn spec_error(error: SpecError) -> JobError {
    JobError::declined(DeclineReason::Spec, error.to_string())
}

impl From<client_state::StateError> for JobError {
    fn from(error: client_state::StateError) -> Self {
        Self::declined(DeclineReason::State, error.to_string())
    }
}

impl From<results::ResultsError> for JobError {
    fn from(error: results::ResultsError) -> Self {
        Self::declined(DeclineReason::State, error.to_string())
    }
}

impl From<secure::SecureAggregationError> for JobError {
    fn from(fault: secure::SecureAggregationError) -> Self {
        Self::declined(DeclineReason::Secure, fault.to_string())
    }
}
