//! Keys of a worker, and how others know whose they are.
//!
//! The coordinator can issue a certificate for any name, since it answers enrolments. Certificates therefore say who
//! speaks to the coordinator, and masks rest on other things: on the *vouching key*, made once, by which a worker
//! signs the *mask key* of each run; and on the *federation secret*, which the workers' owners share and the
//! coordinator's operator does not know. It goes into every pair of keys, so that the masks of a worker that the
//! coordinator invents do not cancel.

use crate::hash::{Digest, Facts, derive};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use std::fmt;
use x25519_dalek::{PublicKey, StaticSecret};

/// X25519 key of one run. Erased at its end, it makes recorded uploads useless for whoever takes the disk later.
#[derive(Clone)]
pub struct MaskKey {
    secret: StaticSecret,
    public: Digest,
}

impl MaskKey {
    /// The key of 32 bytes, which the operating system has drawn.
    pub fn new(secret: Digest) -> Self {
        let secret = StaticSecret::from(secret);
        Self { public: PublicKey::from(&secret).to_bytes(), secret }
    }

    /// Public half.
    pub fn public(&self) -> &Digest {
        &self.public
    }

    /// Secret that this key and another one share in a run; `None` if that would be the same for every key, by
    /// which anybody could read the masks.
    pub fn pair(&self, theirs: &Digest, federation: &FederationSecret) -> Option<Digest> {
        let shared = self.secret.diffie_hellman(&PublicKey::from(*theirs));
        let smaller = self.public.min(*theirs);
        let larger = self.public.max(*theirs);
        let facts =
            Facts::default().bytes(shared.as_bytes()).bytes(&smaller).bytes(&larger).bytes(&federation.0);
        shared.was_contributory().then(|| derive("pair", facts.as_bytes()))
    }
}

/// Ed25519 key that a worker keeps for ever; others know it by its public half.
pub struct VouchingKey(Ed25519KeyPair);

impl VouchingKey {
    /// The key of 32 bytes, which the operating system has drawn.
    pub fn new(seed: &Digest) -> Self {
        Self(Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed"))
    }

    /// Public half.
    pub fn public(&self) -> Digest {
        self.0.public_key().as_ref().try_into().expect("a public key has 32 bytes")
    }

    /// Signs that a set of updates may be summed up.
    pub(crate) fn vote(&self, closing: &Digest) -> Signature {
        self.sign(&Facts::signed("vote").bytes(closing))
    }

    fn sign(&self, facts: &Facts) -> Signature {
        self.0.sign(facts.as_bytes()).as_ref().to_vec()
    }
}

/// An Ed25519 signature: 64 bytes, or it is none.
pub type Signature = Vec<u8>;

/// Checks a helper's vote.
pub(crate) fn is_vote(vouching_key: &Digest, closing: &Digest, signature: &[u8]) -> bool {
    is_signed(vouching_key, &Facts::signed("vote").bytes(closing), signature)
}

fn is_signed(vouching_key: &Digest, facts: &Facts, signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, vouching_key).verify(facts.as_bytes(), signature).is_ok()
}

/// 32 random bytes that all workers' owners share, and the coordinator's operator does not know.
#[derive(Clone, PartialEq, Eq)]
pub struct FederationSecret(pub Digest);

/// How a worker introduces itself to the others of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// Name of the worker.
    pub worker: String,
    /// Public X25519 key.
    pub mask_key: Digest,
    /// Public Ed25519 key.
    pub vouching_key: Digest,
    /// Signature of run, name and mask key by the vouching key.
    pub signature: Signature,
}

impl Introduction {
    /// Introduces a worker.
    pub fn new(run: &str, worker: &str, mask_key: &MaskKey, vouching_key: &VouchingKey) -> Self {
        let signature = vouching_key.sign(&introduced(run, worker, mask_key.public()));
        Self {
            worker: worker.into(),
            mask_key: *mask_key.public(),
            vouching_key: vouching_key.public(),
            signature,
        }
    }

    /// Whether whoever has the vouching key introduced this mask key, under this name, for this run; and whether the
    /// mask key is one. With certain points all pairs of keys would be the same, and a member that has one would
    /// make everybody decline.
    pub fn is_sound(&self, run: &str) -> bool {
        let anybody = StaticSecret::from([1; 32]);
        anybody.diffie_hellman(&PublicKey::from(self.mask_key)).was_contributory()
            && is_signed(&self.vouching_key, &introduced(run, &self.worker, &self.mask_key), &self.signature)
    }
}

fn introduced(run: &str, worker: &str, mask_key: &Digest) -> Facts {
    Facts::signed("mask key").text(run).text(worker).bytes(mask_key)
}

/// A worker's keys in a run.
pub struct Identity {
    /// Name of the worker.
    pub name: String,
    /// Key of the run.
    pub mask_key: MaskKey,
    /// Key for all runs.
    pub vouching_key: VouchingKey,
    /// The owners' secret.
    pub federation: FederationSecret,
}

// None may end in a log.
impl fmt::Debug for MaskKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MaskKey(secret)")
    }
}

impl fmt::Debug for VouchingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VouchingKey(secret)")
    }
}

impl fmt::Debug for FederationSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FederationSecret(secret)")
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.name)
    }
}
