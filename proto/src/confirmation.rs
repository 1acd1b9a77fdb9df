//! The messages with which a site confirms a private run before any site is charged for it.
//!
//! The request is the first round's assignment with its vectors withheld. A worker checks its policy, its budget and
//! its table's header before it downloads anything. It therefore either declines with the real cause, or reaches the
//! withheld vector, which confirms the run. Workers and relays of earlier releases behave in the same way.

use crate::{
    digest::Digest,
    v1::{Assignment, DeclineReason},
};

/// The digest that stands for a withheld vector. No vector has it.
pub const WITHHELD: Digest = Digest([0; 32]);

/// Turns an assignment into the request to confirm it.
pub fn request(mut assignment: Assignment) -> Assignment {
    for vector in &mut assignment.vectors {
        (vector.digest, vector.encoded) = (WITHHELD.0.to_vec(), None);
    }
    assignment
}

/// Returns the reason and the text of the `Decline` that confirms a run.
pub fn reply() -> (DeclineReason, String) {
    (DeclineReason::Transfer, format!("ready, but vector {WITHHELD} is withheld"))
}

/// Returns whether a `Decline` confirms a run.
pub fn is_reply(reason: DeclineReason, detail: &str) -> bool {
    reason == DeclineReason::Transfer && detail.contains(&WITHHELD.to_string())
}
