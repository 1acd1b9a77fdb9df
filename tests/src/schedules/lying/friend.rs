//! Keys that a lying coordinator has: those of a worker on its side, or of one that it has invented.

use super::{RUN, sums::Tag};
use masks::{
    Circle, Digest, FederationSecret, Identity, Introduction, MaskKey, Masked, Participant, Salt, Signature,
    UploadSecret, VouchingKey,
    participant::{Action, Event, Owner, Record},
};
use std::collections::BTreeMap;

/// A member of circles that tells the coordinator everything, and forgets at once what it has done.
#[derive(Debug, Clone)]
pub(super) struct Friend {
    pub(super) name: String,
    /// Both of its keys follow from it.
    key: Digest,
    /// Secret that it believes to be the owners'.
    federation: FederationSecret,
}

impl Friend {
    pub(super) fn new(name: &str, key: u8, federation: &FederationSecret) -> Self {
        Self { name: name.to_owned(), key: [key; 32], federation: federation.clone() }
    }

    fn mask_key(&self) -> MaskKey {
        MaskKey::new(self.key)
    }

    pub(super) fn vouching_key(&self) -> VouchingKey {
        VouchingKey::new(&self.key)
    }

    pub(super) fn introduce(&self) -> Introduction {
        Introduction::new(RUN, &self.name, &self.mask_key(), &self.vouching_key())
    }

    /// An introduction with its mask key under another worker's name and signature.
    pub(super) fn pose_as(&self, other: &Introduction) -> Introduction {
        Introduction { mask_key: *self.mask_key().public(), ..other.clone() }
    }

    /// Its index in a circle, if its mask key stands there.
    pub(super) fn index(&self, circle: &Circle) -> Option<usize> {
        circle.index(&self.name).filter(|at| circle.members()[*at].mask_key == *self.mask_key().public())
    }

    /// The mask that it would share with another member, as the specification has it.
    pub(super) fn mask_with(&self, circle: &Circle, other: usize) -> Option<Tag> {
        let pair = self.mask_key().pair(&circle.members()[other].mask_key, &self.federation)?;
        let keyed = |key: &Digest, purpose: &str, message: &[u8]| {
            let mut hasher = blake3::Hasher::new_keyed(key);
            *hasher.update(purpose.as_bytes()).update(&[0]).update(message).finalize().as_bytes()
        };
        keyed(&keyed(&pair, "mask", circle.id()), "tag", &[]).first_chunk().copied()
    }

    /// A participant without a past or a demand, who has met a circle.
    fn participant(&self, circle: &Circle) -> Participant {
        let mask_key = self.mask_key();
        let vouching_key = self.vouching_key();
        let name = self.name.clone();
        let federation = self.federation.clone();
        let owner = Owner { least: 2, keys: BTreeMap::new(), is_closed: false };
        let identity = Identity { name, mask_key, vouching_key, federation };
        let mut participant = Participant::new(identity, owner, Record::default());
        participant.handle(Event::Members(Box::new(circle.clone())));
        participant
    }

    /// An upload of zeros for a circle.
    pub(super) fn mask(&self, circle: &Circle) -> Option<Masked> {
        let round = circle.terms().round;
        let task = circle.terms().task;
        let trained = Event::Trained { round, task, secret: UploadSecret(self.key) };
        match self.participant(circle).handle(trained).pop()? {
            Action::Upload { masked, .. } => Some(*masked),
            _ => None,
        }
    }

    /// Its vote for a set, whatever it has voted for before.
    pub(super) fn vote(&self, circle: &Circle, salts: &BTreeMap<usize, Salt>) -> Option<Signature> {
        let asked = Event::Close { round: circle.terms().round, salts: salts.clone() };
        match self.participant(circle).handle(asked).pop()? {
            Action::Vote { signature, .. } => Some(signature),
            _ => None,
        }
    }
}
