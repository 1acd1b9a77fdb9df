//! The state of a secure run that must survive a crash: the workers' keys, the open round's masking group,
//! and the one set of updates that is being unmasked.

use crate::machine::RoundOpening;
use masks::{KeyAnnouncement, UploadReceipt};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The persistent state of secure aggregation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecureState {
    /// Keys of the workers, by name.
    pub introductions: BTreeMap<String, KeyAnnouncement>,
    /// The open round's masking group in name order, with the keys that its members had when it was formed.
    pub members: Vec<KeyAnnouncement>,
    /// The set of updates that is being unmasked.
    pub closing: Option<StoredMaskedSet>,
    /// Whether the run ended while its next round was open. That round must be void: workers never join a
    /// second group for one round, because the difference of two sums could reveal an update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_spent: bool,
}

/// A stored set of masked updates. Once a helper has been asked to vote for it, the round cannot have
/// another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMaskedSet {
    /// The digest of the masked sum.
    pub sum: Digest,
    /// The digest of the updates' concatenated encrypted shares.
    pub sealed: Digest,
    /// Salts and tags, by the member's index.
    pub receipts: BTreeMap<usize, UploadReceipt>,
}

impl SecureState {
    /// Fixes the open round's masking group from its members' current keys, unless it is already fixed.
    pub(super) fn fix_masking_group(&mut self, opening: Option<&RoundOpening>) {
        let Some(opening) = opening else { return self.end_round() };
        if self.members.is_empty() {
            let members = opening.cohort.iter().filter_map(|worker| self.introductions.get(worker));
            self.members = members.cloned().collect();
        }
    }

    /// Clears the masking group and the set of updates.
    pub(super) fn end_round(&mut self) {
        self.members.clear();
        self.closing = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::record;
    use masks::{MaskKey, WorkerSigningKey};

    #[test]
    fn a_round_that_was_open_when_its_run_ended_is_void() {
        let ended = |members, closing| {
            let mut record = record("x-1", 1);
            record.secure = Some(SecureState { members, closing, ..SecureState::default() });
            record.end_secure_run();
            record
        };
        assert_eq!(ended(Vec::new(), None).secure, None);
        let member =
            KeyAnnouncement::new("x-1", "w", &MaskKey::new([1; 32]), &WorkerSigningKey::new(&[2; 32]));
        let (sum, sealed) = (Digest([1; 32]), Digest([2; 32]));
        let mut record =
            ended(vec![member], Some(StoredMaskedSet { sum, sealed, receipts: BTreeMap::new() }));
        assert!(record.digests().is_empty(), "the sum is deleted");
        assert!(record.may_be_unmasked(), "it is paid for");
        record.fix_masking_group();
        record.end_secure_run();
        assert_eq!(record.restored().spent, Some(1), "also when it has failed a second time");
        record.end_secure_round();
        assert_eq!(record.restored().spent, None);
    }
}
