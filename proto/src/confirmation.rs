//! The messages with which a site confirms a run before any site is charged for it.
//!
//! The request is the first round's assignment with its vectors withheld. A worker checks its policy, its budget and
//! its table's header before it downloads anything. It therefore either declines with the real cause, or reaches the
//! withheld vector, which confirms the run. Workers and relays of earlier releases behave in the same way.
//!
//! A black-box run is confirmed before it sends queries. Its request also lists [`QUERY_SHARE`], and the reply says how
//! many of the remaining updates the worker's query budget covers, unless it covers all.

use crate::{
    digest::Digest,
    v1::{Assignment, DeclineReason, VectorRef},
};
use causes::legacy;
use std::ops::RangeInclusive;

/// The digest that stands for a withheld vector. No vector has it.
pub const WITHHELD: Digest = Digest([0; 32]);

/// Capability of a worker that reports how many updates its query budget covers.
pub const QUERY_BUDGETS: &str = "query-budgets";
/// The name of the withheld vector that asks for that report. Relays of earlier releases forward it, unlike a new field.
pub const QUERY_SHARE: &str = "$query-share";

/// Turns an assignment into the request to confirm it.
pub fn request(mut assignment: Assignment) -> Assignment {
    for vector in &mut assignment.vectors {
        (vector.digest, vector.encoded) = (WITHHELD.0.to_vec(), None);
    }
    assignment
}

/// Returns the reason and the text of the `Decline` that confirms a run.
pub fn reply() -> (DeclineReason, String) {
    (DeclineReason::Transfer, crate::cause::confirmation_message().text)
}

/// Returns whether a `Decline` confirms a run.
pub fn is_reply(reason: DeclineReason, detail: &str) -> bool {
    reason == DeclineReason::Transfer && legacy::names_withheld_vector(detail)
}

/// Like [`request`], and also asks about the query budget. A site that hides its numbers only says whether it can afford
/// no update, `share` updates, or all.
pub fn query_request(mut assignment: Assignment, share: u64) -> Assignment {
    assignment.vectors.push(VectorRef {
        name: QUERY_SHARE.to_owned(),
        length: share,
        ..VectorRef::default()
    });
    request(assignment)
}

/// Like [`reply`], for a worker whose query budget covers only some `updates`. `cause` may be empty.
pub fn limited_reply(updates: &RangeInclusive<u64>, cause: &str) -> (DeclineReason, String) {
    (DeclineReason::Transfer, crate::cause::limited_confirmation_message(updates, cause).text)
}

/// Reads the updates and the cause from a [`limited_reply`].
pub fn parse_limit(detail: &str) -> Option<(RangeInclusive<u64>, &str)> {
    legacy::query_limit(detail)
}
