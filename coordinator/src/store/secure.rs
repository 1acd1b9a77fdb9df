//! Facts of a run with secure aggregation that a crash must not lose: how workers have introduced themselves, who is in the
//! circle of the open round, and the one set of updates that is being summed up.

use crate::machine::Opening;
use masks::{Introduction, Receipt};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Durable facts about masks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecureState {
    /// Keys of the workers, by name.
    pub introductions: BTreeMap<String, Introduction>,
    /// Members of the open round's circle, in order of their names, with the keys that they had when it was drawn.
    pub members: Vec<Introduction>,
    /// Set of updates that is being summed up.
    pub closing: Option<ClosingState>,
    /// Whether the run ended while the next round was open. That round is void: workers take part in none with a second
    /// circle, since the difference of two sums would be somebody's update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_spent: bool,
}

/// A set of masked updates. Once a helper was asked to vote for it, the round has no other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosingState {
    /// Their masked sum.
    pub sum: Digest,
    /// Sealed parts of all of them, end to end.
    pub sealed: Digest,
    /// Salts and tags, by the member's index.
    pub receipts: BTreeMap<usize, Receipt>,
}

impl SecureState {
    /// Takes the keys of the open round's members as they are now; they stay as long as the round.
    pub(super) fn draw_circle(&mut self, opening: Option<&Opening>) {
        let Some(opening) = opening else { return self.end_round() };
        if self.members.is_empty() {
            let members = opening.cohort.iter().filter_map(|worker| self.introductions.get(worker));
            self.members = members.cloned().collect();
        }
    }

    /// Forgets the circle and the set of updates.
    pub(super) fn end_round(&mut self) {
        self.members.clear();
        self.closing = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::record;
    use masks::{MaskKey, VouchingKey};

    #[test]
    fn a_round_that_was_open_when_its_run_ended_is_void() {
        let ended = |members, closing| {
            let mut record = record("x-1", 1);
            record.secure = Some(SecureState { members, closing, ..SecureState::default() });
            record.end_secure_run();
            record
        };
        assert_eq!(ended(Vec::new(), None).secure, None);
        let member = Introduction::new("x-1", "w", &MaskKey::new([1; 32]), &VouchingKey::new(&[2; 32]));
        let (sum, sealed) = (Digest([1; 32]), Digest([2; 32]));
        let mut record = ended(vec![member], Some(ClosingState { sum, sealed, receipts: BTreeMap::new() }));
        assert!(record.digests().is_empty(), "the sum is deleted");
        assert!(record.may_be_opened(), "it is paid for");
        record.draw_circle();
        record.end_secure_run();
        assert_eq!(record.restored().spent, Some(1), "also when it has failed a second time");
        record.end_secure_round();
        assert_eq!(record.restored().spent, None);
    }
}
