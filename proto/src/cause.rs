//! Puts causes into gRPC messages and statuses, and reads them back. Without a code, the sentence is recognised instead.

use crate::{
    confirmation::WITHHELD,
    v1::{self, DeclineReason},
};
use causes::{Cause, Code, Message, PublicMessage, STATUS_HEADER, legacy};
use std::ops::RangeInclusive;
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

/// Returns the cause of a decline. A specific code that this release knows takes precedence over the sentence.
pub fn decline_cause(reason: DeclineReason, detail: &str, sent: Option<Cause>) -> Cause {
    let general = general_code(reason);
    let is_specific = sent.as_ref().and_then(Cause::code).is_some_and(|code| code != general);
    let recognised = || {
        let confirmed = legacy::confirmation(detail).filter(|_| reason == DeclineReason::Transfer);
        confirmed.or_else(|| legacy::decline(detail))
    };
    if is_specific { sent } else { recognised().or(sent) }.unwrap_or_else(|| general.into())
}

/// Returns the message that confirms a run, as described in [`crate::confirmation`].
pub fn confirmation_message() -> PublicMessage {
    Message::new(Code::Confirmed).public("vector", WITHHELD).into_public()
}

/// Like [`confirmation_message`], for a worker whose query budget covers only some `updates`.
pub fn limited_confirmation_message(updates: &RangeInclusive<u64>, explanation: &str) -> PublicMessage {
    Message::new(Code::QueryBudgetLimited)
        .public("vector", WITHHELD)
        .public("least", updates.start())
        .public("most", updates.end())
        .public("explanation", explanation)
        .into_public()
}

/// Returns whether a decline confirms a run.
pub fn is_confirmation(reason: DeclineReason, cause: &Cause) -> bool {
    reason == DeclineReason::Transfer && (cause.is(Code::Confirmed) || cause.is(Code::QueryBudgetLimited))
}

/// Reads the updates and the explanation from the cause of a [`limited_confirmation_message`].
pub fn affordable_updates(cause: &Cause) -> Option<(RangeInclusive<u64>, &str)> {
    let number = |name| cause.argument(name).filter(|_| cause.is(Code::QueryBudgetLimited))?.parse().ok();
    Some((number("least")?..=number("most")?, cause.argument("explanation").unwrap_or_default()))
}

/// Adds a code to a gRPC error.
pub fn with_code(mut status: Status, code: Code) -> Status {
    status.metadata_mut().insert(STATUS_HEADER, MetadataValue::from_static(code.name()));
    status
}

/// Returns the code of a gRPC error.
pub fn status_code(status: &Status) -> Option<Code> {
    let sent = status.metadata().get(STATUS_HEADER).and_then(|name| Code::from_name(name.to_str().ok()?));
    sent.or_else(|| legacy::status(status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn received(decline: &v1::Decline) -> Cause {
        decline_cause(decline.reason(), &decline.detail, decline.cause.as_ref().and_then(v1::Cause::parse))
    }

    #[test]
    fn a_confirmation_survives_a_relay_that_drops_the_cause() {
        let message = limited_confirmation_message(&(2..=9), "40 queries are left");
        let sent = v1::Decline::new("a-1", 0, DeclineReason::Transfer, message);
        let relayed = v1::Decline::from(v1::Decline::from(sent.clone()));
        assert_eq!(relayed.cause, None);
        for cause in [received(&sent), received(&relayed)] {
            assert!(is_confirmation(DeclineReason::Transfer, &cause));
            assert_eq!(affordable_updates(&cause), Some((2..=9, "40 queries are left")));
        }
    }

    #[test]
    fn a_specific_code_takes_precedence_over_the_sentence() {
        let message = PublicMessage::new(Code::RowsChanged, "client state is lost.");
        assert!(received(&v1::Decline::new("a-1", 0, DeclineReason::State, message)).is(Code::RowsChanged));
    }

    #[test]
    fn an_unknown_code_changes_no_decision() {
        let decline = |code: &str, detail: &str| v1::Decline {
            reason: DeclineReason::State.into(),
            detail: detail.to_owned(),
            cause: Some(v1::Cause { code: code.to_owned(), ..v1::Cause::default() }),
            ..v1::Decline::default()
        };
        assert!(received(&decline("newer", "client state is lost.")).is(Code::ClientStateLost));
        assert_eq!(received(&decline("newer", "another problem")).name(), "newer");
        assert!(received(&decline("not a code", "another problem")).is(Code::StateUnusable));
    }

    #[test]
    fn a_status_has_the_code_of_its_header_or_else_of_its_sentence() {
        assert_eq!(
            status_code(&with_code(Status::not_found("gone"), Code::RunDeleted)),
            Some(Code::RunDeleted)
        );
        assert_eq!(status_code(&Status::not_found("run `a-1` was deleted just now")), Some(Code::RunDeleted));
        assert_eq!(status_code(&Status::not_found("no run `a-1`")), None);
    }
}
