//! Bytes behind a masked update, and what of them is passed on to a helper.
//!
//! ```text
//! upload:     salt 16 │ tag of its own mask 16 │ tag of each neighbour's mask 16 │ for each helper: own 48 │ pairs 32k + 16
//! to helpers: for each update of the set: salt 16 │ own 48 │ pairs 32k + 16, only if a neighbour is absent
//! back:       a share of 32 bytes for each secret of `Circle::wanted`
//! ```
//!
//! Each helper's two parts are sealed separately (ChaCha20-Poly1305), with a key of its own each, so that the nonce can
//! be 0. The salt of the upload goes into that key: what is opened belongs to the one upload that was voted for.

use crate::{
    Circle, Digest, Objection, Salt,
    hash::{Facts, keyed},
};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const SALT: usize = 16;
const TAG: usize = 16;
const SHARE: usize = 32;
/// Bytes that a seal adds.
const SEAL: usize = 16;
const OWN: usize = SHARE + SEAL;

fn pairs_length(circle: &Circle) -> usize {
    SHARE * circle.sizes().degree + SEAL
}

/// Shares of one helper: of an update's own mask, and of its masks with neighbours, by their index.
pub(crate) struct HelperShares {
    pub(crate) own: Vec<u8>,
    pub(crate) pairs: Vec<u8>,
}

/// Facts from which the keys of a helper's two seals follow.
pub(crate) struct SealKeys<'a> {
    pub(crate) circle: &'a Circle,
    /// Index of the member whose update it is.
    pub(crate) from: usize,
    /// Index of the helper.
    pub(crate) to: usize,
    pub(crate) salt: &'a Salt,
    /// Secret that the two share.
    pub(crate) root: &'a Digest,
}

impl SealKeys<'_> {
    fn key(&self, part: &str) -> LessSafeKey {
        let facts = Facts::default().bytes(self.circle.id()).u32(self.from as u32).u32(self.to as u32);
        let key: Digest = keyed(self.root, part, facts.bytes(self.salt).as_bytes());
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).expect("any 32 bytes are a key"))
    }

    /// Appends both parts, sealed.
    pub(crate) fn seal(&self, parts: HelperShares, out: &mut Vec<u8>) {
        for (part, mut bytes) in [("seal own", parts.own), ("seal pairs", parts.pairs)] {
            let key = self.key(part);
            let sealed = key.seal_in_place_append_tag(nonce(), Aad::empty(), &mut bytes);
            sealed.expect("a few kilobytes can be sealed");
            out.append(&mut bytes);
        }
    }

    /// Opens what was sealed of an update's own mask.
    pub(crate) fn open_own(&self, sealed: &[u8]) -> Result<Vec<u8>, Objection> {
        self.open("seal own", sealed)
    }

    /// Opens what was sealed of its masks with neighbours.
    pub(crate) fn open_pairs(&self, sealed: &[u8]) -> Result<Vec<u8>, Objection> {
        self.open("seal pairs", sealed)
    }

    fn open(&self, part: &str, sealed: &[u8]) -> Result<Vec<u8>, Objection> {
        let mut bytes = sealed.to_vec();
        let opened = self.key(part).open_in_place(nonce(), Aad::empty(), &mut bytes);
        let length =
            opened.map_err(|_| Objection::Seal { worker: self.circle.name(self.from).into() })?.len();
        bytes.truncate(length);
        Ok(bytes)
    }
}

/// A key seals one message only.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Part of an upload that a coordinator keeps to compare and to check: nothing in it is secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Salt, which tells this upload of the member from another one.
    pub salt: Salt,
    /// Tag of the member's own mask, then of those with its neighbours, by index.
    pub tags: Vec<[u8; 16]>,
}

/// The bytes behind a masked update, of the length that follows from the circle.
#[derive(Debug, Clone, Copy)]
pub struct Sealed<'a> {
    bytes: &'a [u8],
    degree: usize,
}

impl<'a> Sealed<'a> {
    /// Length of these bytes, the same for all members.
    pub fn length(circle: &Circle) -> usize {
        let sizes = circle.sizes();
        SALT + TAG * (sizes.degree + 1) + sizes.helpers * (OWN + pairs_length(circle))
    }

    /// Checks the length.
    pub fn read(circle: &Circle, bytes: &'a [u8]) -> Result<Self, Objection> {
        let found = bytes.len();
        let expected = Self::length(circle);
        let sealed = Self { bytes, degree: circle.sizes().degree };
        if found == expected { Ok(sealed) } else { Err(Objection::Length { found, expected }) }
    }

    /// Salt and tags.
    pub fn receipt(&self) -> Receipt {
        let (salt, rest) = self.bytes.split_first_chunk::<SALT>().expect("the length was checked");
        Receipt { salt: *salt, tags: rest.as_chunks::<TAG>().0[..=self.degree].to_vec() }
    }

    /// Both parts that were sealed for the helper with that number.
    fn parts(&self, helper: usize) -> (&'a [u8], &'a [u8]) {
        let length = OWN + SHARE * self.degree + SEAL;
        let at = SALT + TAG * (self.degree + 1) + helper * length;
        self.bytes[at..at + length].split_at(OWN)
    }
}

/// Bytes from which a helper gives its shares for a set: of each update the salt and the parts sealed for it.
pub fn bundle(circle: &Circle, helper: usize, set: &BTreeMap<usize, Sealed<'_>>) -> Vec<u8> {
    let members = set.keys().copied().collect();
    let mut out = Vec::new();
    for (index, sealed) in set {
        let (own, pairs) = sealed.parts(helper);
        out.extend_from_slice(&sealed.bytes[..SALT]);
        out.extend_from_slice(own);
        if lacks_neighbours(circle, *index, &members) {
            out.extend_from_slice(pairs);
        }
    }
    out
}

fn lacks_neighbours(circle: &Circle, index: usize, set: &BTreeSet<usize>) -> bool {
    circle.neighbours(index).iter().any(|other| !set.contains(other))
}

/// One update in a [`bundle`].
pub(crate) struct Bundled<'a> {
    pub(crate) salt: Salt,
    pub(crate) own: &'a [u8],
    /// Only if a neighbour is absent.
    pub(crate) pairs: Option<&'a [u8]>,
}

/// Takes a bundle apart, whose set is known and has been checked.
pub(crate) fn unbundle<'a>(
    circle: &Circle,
    set: &BTreeSet<usize>,
    bytes: &'a [u8],
) -> Result<BTreeMap<usize, Bundled<'a>>, Objection> {
    let pairs = |index: &usize| {
        if lacks_neighbours(circle, *index, set) { pairs_length(circle) } else { 0 }
    };
    let lengths: Vec<usize> = set.iter().map(pairs).collect();
    let found = bytes.len();
    let expected = lengths.iter().map(|length| SALT + OWN + length).sum::<usize>();
    if found != expected {
        return Err(Objection::Length { found, expected });
    }
    let mut rest = bytes;
    let mut take = |length: usize| {
        let (taken, left) = rest.split_at(length);
        rest = left;
        taken
    };
    let next = |(index, length): (&usize, usize)| {
        let salt = take(SALT).try_into().expect("as long as a salt");
        let own = take(OWN);
        let pairs = (length > 0).then(|| take(length));
        (*index, Bundled { salt, own, pairs })
    };
    Ok(set.iter().zip(lengths).map(next).collect())
}

/// Shares of a helper, one for each wanted secret.
pub(crate) fn read_shares(bytes: &[u8], wanted: usize) -> Result<&[Digest], Objection> {
    let found = bytes.len();
    let expected = SHARE * wanted;
    let (shares, _) = bytes.as_chunks();
    if found == expected { Ok(shares) } else { Err(Objection::Length { found, expected }) }
}
