//! A worker's place in a circle: what it masks its update with, and what it seals for the helpers.
//!
//! Everything random in an upload follows from 32 bytes that are drawn for it alone, so that a retry has the same bytes.
//! Masks with neighbours depend on the circle alone. If a worker trains again, what keeps the difference of its two
//! updates secret is its own mask, of which the helpers open one: never derive that from anything but a fresh secret.

use crate::{
    Circle, Digest, Identity, Masks, Objection, Salt, Sign,
    hash::{fill_keyed, keyed},
    sealed::{HelperShares, SealKeys},
    shares::share,
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// 32 bytes of the operating system, drawn for one upload and durable before any of it leaves.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadSecret(pub Digest);

// It may not end in a log.
impl fmt::Debug for UploadSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UploadSecret(secret)")
    }
}

impl UploadSecret {
    pub(crate) fn salt(&self, circle: &Circle) -> Salt {
        keyed(&self.0, "salt", circle.id())
    }

    /// Key for what a helper seals for itself.
    pub(crate) fn own_seals(&self, circle: &Circle) -> Digest {
        keyed(&self.0, "self", circle.id())
    }
}

/// A member that has found itself in a circle.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seat<'a> {
    pub(crate) circle: &'a Circle,
    identity: &'a Identity,
    pub(crate) index: usize,
}

impl<'a> Seat<'a> {
    /// The worker's own entry must hold its own keys: else the coordinator could mask and vote in its name.
    pub(crate) fn find(circle: &'a Circle, identity: &'a Identity) -> Result<Self, Objection> {
        let own = (*identity.mask_key.public(), identity.vouching_key.public());
        let is_mine = |index: &usize| {
            let member = &circle.members()[*index];
            (member.mask_key, member.vouching_key) == own
        };
        let found = circle.index(&identity.name).filter(is_mine);
        let index = found.ok_or_else(|| Objection::NotMyKeys { worker: identity.name.clone() })?;
        Ok(Self { circle, identity, index })
    }

    /// Secret that this worker and another member share for the run.
    pub(crate) fn pair(&self, other: usize) -> Result<Digest, Objection> {
        let member = &self.circle.members()[other];
        let pair = self.identity.mask_key.pair(&member.mask_key, &self.identity.federation);
        pair.ok_or_else(|| Objection::Unsigned { worker: member.worker.clone() })
    }

    /// Masks of an update, and what is uploaded behind it.
    pub(crate) fn mask(&self, secret: &UploadSecret) -> Result<Masked, Objection> {
        let circle = self.circle;
        let id = self.circle.id();
        let around = circle.neighbours(self.index);
        let mut seeds: Vec<Digest> = vec![keyed(&secret.0, "own", id)];
        let mut masks = Masks::default();
        masks.push(seeds[0], Sign::Plus);
        for other in around {
            let seed = keyed(&self.pair(other)?, "mask", id);
            masks.push(seed, sign(self.index, other));
            seeds.push(seed);
        }
        let above = circle.sizes().threshold() - 1;
        let rows = self.coefficients(secret, seeds.len() * above);
        let salt = secret.salt(circle);
        let mut bytes = salt.to_vec();
        bytes.extend(seeds.iter().flat_map(tag));
        for (number, helper) in circle.helping().iter().enumerate() {
            let root = if *helper == self.index { secret.own_seals(circle) } else { self.pair(*helper)? };
            let shared = |(at, seed): (usize, &Digest)| share(seed, &rows[at * above..][..above], number);
            let mut shares = seeds.iter().enumerate().map(shared);
            let own = shares.next().expect("its own seed is the first").to_vec();
            let keys = SealKeys { circle, from: self.index, to: *helper, salt: &salt, root: &root };
            keys.seal(HelperShares { own, pairs: shares.flatten().collect() }, &mut bytes);
        }
        Ok(Masked { masks, sealed: bytes })
    }

    /// Coefficients of the polynomials, one row after the other.
    fn coefficients(&self, secret: &UploadSecret, rows: usize) -> Vec<Digest> {
        let mut bytes = vec![0; 32 * rows];
        fill_keyed(&secret.0, "coefficients", self.circle.id(), &mut bytes);
        bytes.as_chunks().0.to_vec()
    }
}

/// An update's masks, and the bytes that are uploaded behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Masked {
    /// To be applied to the update's integers.
    pub masks: Masks,
    /// Salt, tags, and what is sealed for each helper.
    pub sealed: Vec<u8>,
}

/// How the mask that two members share lies on the update of the first one: of the two, one adds and one takes off.
pub(crate) fn sign(of: usize, with: usize) -> Sign {
    if with > of { Sign::Plus } else { Sign::Minus }
}

/// Bytes by which a seed is recognised, and that say nothing about it.
pub(crate) fn tag(seed: &Digest) -> [u8; 16] {
    keyed(seed, "tag", &[])
}
