//! Recognises the declines and failure reasons in stored records.

use crate::{Cause, Code, PublicMessage};
use serde::{Deserialize, Deserializer};

const HIDDEN: &str = "this site cannot do the job; its owner finds the cause in the worker's log";
const SIGNATURE_ADVICE: [&str; 4] =
    ["`starling run sign`", "sign this run again", "sign it with", "not listed under `policy.submitters`"];

/// Returns the cause of a decline or a refusal.
pub fn decline(detail: &str) -> Option<Cause> {
    let code = if let Some(rest) = detail.strip_prefix("client state is lost") {
        // Workers that cannot reset their state follow these words with a colon.
        if rest.starts_with('.') { Code::ClientStateLost } else { Code::ClientStateNotResettable }
    } else if detail.starts_with("the coordinator is behind this worker") {
        Code::CoordinatorBehind
    } else if SIGNATURE_ADVICE.iter().any(|advice| detail.contains(advice)) {
        Code::SignatureNeeded
    } else if detail.ends_with("its disk is full") {
        Code::SiteDiskFull
    } else if detail.contains(HIDDEN) {
        Code::Hidden
    } else {
        return None;
    };
    Some(code.into())
}

/// Returns the code of the reason why a run has failed or waits.
pub fn run_reason(reason: &str) -> Option<Code> {
    let starts = [
        ("a file is lost: ", Code::FileLost),
        ("the run cannot be loaded: ", Code::RunNotLoaded),
        ("the coordinator's disk is full", Code::CoordinatorDiskFull),
        ("the coordinator's store failed", Code::StoreFailed),
    ];
    let parts =
        [("this coordinator may use", Code::CoordinatorMemory), ("no site was charged", Code::NotConfirmed)];
    let by_start = starts.into_iter().find(|(start, _)| reason.starts_with(start));
    by_start.or_else(|| parts.into_iter().find(|(part, _)| reason.contains(part))).map(|(_, code)| code)
}

/// Reads the failure in a checkpoint, which may be only a sentence.
pub fn failure<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PublicMessage, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Stored {
        Typed(PublicMessage),
        Sentence(String),
    }
    Ok(match Stored::deserialize(deserializer)? {
        Stored::Typed(message) => message,
        Stored::Sentence(text) => PublicMessage::new(run_reason(&text).unwrap_or(Code::RunFailed), text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_declines_of_released_workers_are_recognised() {
        let declines = [
            ("client state is lost. The coordinator last accepted round 0", Code::ClientStateLost),
            ("client state is lost: the coordinator counted round 0", Code::ClientStateNotResettable),
            (
                "the signature expired at 12:00 by this site's clock; renew it with `starling run sign`",
                Code::SignatureNeeded,
            ),
            (
                "the single-use signature was already used for run a-1; ask the submitter to sign this run again",
                Code::SignatureNeeded,
            ),
            ("the run starts from others; sign it with its own `--weights`", Code::SignatureNeeded),
            ("this worker cannot write its disclosure record, because its disk is full", Code::SiteDiskFull),
            (HIDDEN, Code::Hidden),
        ];
        for (detail, code) in declines {
            assert_eq!(decline(detail), Some(code.into()), "{detail}");
        }
        assert_eq!(decline("the loss is not finite"), None);
    }

    #[test]
    fn the_reasons_and_errors_of_released_coordinators_are_recognised() {
        let memory =
            "a round of a model with 9 parameters needs 2 GiB of memory, and this coordinator may use 1 GiB";
        assert_eq!(run_reason(memory), Some(Code::CoordinatorMemory));
        assert_eq!(run_reason("site `a` declined: no budget; no site was charged"), Some(Code::NotConfirmed));
        assert_eq!(run_reason("site `a` declined: a file is lost: x"), None);
    }
}
