//! Keys controlled by a malicious coordinator, which belong to a colluding worker or to a fake (Sybil) one.

use super::{RUN, sums::Tag};
use masks::{
    Digest, FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, Participant, Salt, Signature,
    UploadMasking, UploadSecret, WorkerKeys, WorkerSigningKey,
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use std::collections::BTreeMap;

/// A stateless masking group member that shares everything with the coordinator.
#[derive(Debug, Clone)]
pub(super) struct Colluder {
    pub(super) name: String,
    /// Seed for both of its keys.
    key: Digest,
    /// The federation secret that it uses, which may be a wrong guess.
    federation: FederationSecret,
}

impl Colluder {
    pub(super) fn new(name: &str, key: u8, federation: &FederationSecret) -> Self {
        Self { name: name.to_owned(), key: [key; 32], federation: federation.clone() }
    }

    fn mask_key(&self) -> MaskKey {
        MaskKey::new(self.key)
    }

    pub(super) fn vouching_key(&self) -> WorkerSigningKey {
        WorkerSigningKey::new(&self.key)
    }

    pub(super) fn introduce(&self) -> KeyAnnouncement {
        KeyAnnouncement::new(RUN, &self.name, &self.mask_key(), &self.vouching_key())
    }

    /// Forges an introduction with this member's mask key and another worker's name and signature.
    pub(super) fn pose_as(&self, other: &KeyAnnouncement) -> KeyAnnouncement {
        KeyAnnouncement { mask_key: *self.mask_key().public(), ..other.clone() }
    }

    /// Returns its index in the masking group, if the group lists its mask key.
    pub(super) fn index(&self, group: &MaskingGroup) -> Option<usize> {
        group.index(&self.name).filter(|at| group.members()[*at].mask_key == *self.mask_key().public())
    }

    /// Returns the tag of its pairwise mask with another member, computed from the specification.
    pub(super) fn mask_with(&self, group: &MaskingGroup, other: usize) -> Option<Tag> {
        let pair = self.mask_key().pair(&group.members()[other].mask_key, &self.federation)?;
        let keyed = |key: &Digest, purpose: &str, message: &[u8]| {
            let mut hasher = blake3::Hasher::new_keyed(key);
            *hasher.update(purpose.as_bytes()).update(&[0]).update(message).finalize().as_bytes()
        };
        keyed(&keyed(&pair, "mask", group.id()), "tag", &[]).first_chunk().copied()
    }

    /// Creates a participant that has joined the group, with no history and a permissive policy.
    fn participant(&self, group: &MaskingGroup) -> Participant {
        let mask_key = self.mask_key();
        let vouching_key = self.vouching_key();
        let name = self.name.clone();
        let federation = self.federation.clone();
        let owner = GroupPolicy { least: 2, keys: BTreeMap::new(), is_closed: false };
        let identity = WorkerKeys { name, mask_key, vouching_key, federation };
        let mut participant = Participant::new(identity, owner, ParticipantRecord::default());
        participant.handle(ParticipantEvent::Members(Box::new(group.clone())));
        participant
    }

    /// Returns a masked all-zero upload for the group.
    pub(super) fn mask(&self, group: &MaskingGroup) -> Option<UploadMasking> {
        let round = group.terms().round;
        let task = group.terms().task;
        let trained = ParticipantEvent::Trained { round, task, secret: UploadSecret(self.key) };
        match self.participant(group).handle(trained).pop()? {
            ParticipantAction::Upload { masked, .. } => Some(*masked),
            _ => None,
        }
    }

    /// Votes for a set, regardless of earlier votes.
    pub(super) fn vote(&self, group: &MaskingGroup, salts: &BTreeMap<usize, Salt>) -> Option<Signature> {
        let asked = ParticipantEvent::Close { round: group.terms().round, salts: salts.clone() };
        match self.participant(group).handle(asked).pop()? {
            ParticipantAction::Vote { signature, .. } => Some(signature),
            _ => None,
        }
    }
}
