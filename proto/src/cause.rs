//! Puts causes into gRPC messages and statuses, and reads them back.

use crate::v1::{self, DeclineReason};
use causes::{Cause, Code, PublicMessage, STATUS_HEADER};
use tonic::{Status, metadata::MetadataValue};

impl From<&Cause> for v1::Cause {
    fn from(cause: &Cause) -> Self {
        Self { code: cause.name().to_owned(), arguments: cause.arguments().clone() }
    }
}

impl v1::Cause {
    /// Validates a received cause. Returns `None` if its code is malformed.
    pub fn parse(&self) -> Option<Cause> {
        Cause::parse(&self.code, &self.arguments)
    }
}

impl v1::Decline {
    /// Creates a decline with both the sentence and the cause of `message`.
    pub fn new(run: &str, round: u64, reason: DeclineReason, message: PublicMessage) -> Self {
        let (run, reason, cause) = (run.to_owned(), reason.into(), Some((&message.cause).into()));
        Self { run, round, reason, detail: message.text, cause, ..Self::default() }
    }
}

impl v1::CheckFinding {
    /// Creates the finding for a failure with which the real job would end.
    pub fn failure(topic: &str, message: &PublicMessage) -> Self {
        Self { cause: Some((&message.cause).into()), ..Self::problem(topic, &message.text) }
    }
}

/// Returns the code of a decline that has no more specific one.
pub fn general_code(reason: DeclineReason) -> Code {
    match reason {
        DeclineReason::Data => Code::DataUnusable,
        DeclineReason::Model => Code::ModelUnusable,
        DeclineReason::Spec => Code::RequestInvalid,
        DeclineReason::Training | DeclineReason::Unspecified => Code::TrainingFailed,
        DeclineReason::State => Code::StateUnusable,
        DeclineReason::Transfer => Code::TransferFailed,
        DeclineReason::Privacy => Code::PolicyRefused,
        DeclineReason::Secure => Code::MaskingRefused,
        DeclineReason::Rule => Code::AlgorithmNotAllowed,
    }
}

impl v1::Decline {
    /// Returns the cause that was sent, or the general one of the reason if that is missing or malformed.
    pub fn parsed_cause(&self) -> Cause {
        self.cause.as_ref().and_then(v1::Cause::parse).unwrap_or_else(|| general_code(self.reason()).into())
    }
}

/// Adds a code to a gRPC error.
pub fn with_code(mut status: Status, code: Code) -> Status {
    status.metadata_mut().insert(STATUS_HEADER, MetadataValue::from_static(code.name()));
    status
}

/// Returns the code of a gRPC error.
pub fn status_code(status: &Status) -> Option<Code> {
    Code::from_name(status.metadata().get(STATUS_HEADER)?.to_str().ok()?)
}

/// The gRPC metadata that holds the key of a run file that a call has refused.
const KEY_HEADER: &str = "starling-key-bin";

/// Converts an error about a key of a run file to a gRPC error.
pub fn spec_status(error: &spec::SpecError) -> Status {
    let mut status = v1::ErrorCode::Spec.status(error.to_string());
    status.metadata_mut().insert_bin(KEY_HEADER, MetadataValue::from_bytes(error.key.as_bytes()));
    status
}

/// Returns the key of a run file that a gRPC error is about.
pub fn status_key(status: &Status) -> Option<String> {
    String::from_utf8(status.metadata().get_bin(KEY_HEADER)?.to_bytes().ok()?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_of_a_decline_decides_its_cause() {
        let received = |code: &str| {
            v1::Decline {
                reason: DeclineReason::State.into(),
                detail: "client state is lost.".to_owned(),
                cause: Some(v1::Cause { code: code.to_owned(), ..v1::Cause::default() }),
                ..v1::Decline::default()
            }
            .parsed_cause()
        };
        assert!(received("rows_changed").is(Code::RowsChanged));
        assert_eq!(received("newer").name(), "newer");
        assert!(received("not a code").is(Code::StateUnusable));
    }

    #[test]
    fn only_the_header_of_a_status_names_a_key() {
        let status = spec_status(&spec::SpecError::new("data.variables.größe", "is unknown"));
        assert_eq!(status_key(&status).as_deref(), Some("data.variables.größe"));
        assert_eq!(status_key(&Status::invalid_argument(status.message())), None);
    }

    #[test]
    fn a_status_has_only_the_code_of_its_header() {
        assert_eq!(
            status_code(&with_code(Status::not_found("gone"), Code::RunDeleted)),
            Some(Code::RunDeleted)
        );
        assert_eq!(status_code(&Status::not_found("run `a-1` was deleted just now")), None);
    }
}
