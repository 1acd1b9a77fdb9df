//! Shares that a helper gives for a set: those of every update's own mask, and of the masks that lie between an
//! update of the set and somebody who is absent.
//!
//! It believes nobody. The name of the set follows from the salts that are about to be used, and must be the one that
//! this helper has voted for last; as many helpers as the threshold must have signed that name. Shares alone would not
//! do: told different sets, 5 honest helpers of 7 would, with 2 others, open a single update.

use crate::{
    Circle, Digest, Objection,
    keys::{Signature, is_vote},
    sealed::{Bundled, SealKeys, unbundle},
    seat::{Seat, UploadSecret},
};
use std::collections::{BTreeMap, BTreeSet};

/// A coordinator's wish to open a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opening {
    /// Indices of the members that are in.
    pub set: BTreeSet<usize>,
    /// Votes by helper's number: each helper counts once.
    pub votes: BTreeMap<usize, Signature>,
    /// Parts of the updates that were sealed for this helper: see [`crate::bundle`].
    pub sealed: Vec<u8>,
}

/// Shares of this helper, in the order of [`Circle::wanted`]. `voted`: the set of its last vote; `secret`: that of its
/// own upload.
pub(crate) fn reveal(
    seat: &Seat<'_>,
    opening: &Opening,
    voted: Option<&Digest>,
    secret: Option<&UploadSecret>,
) -> Result<Vec<u8>, Objection> {
    let circle = seat.circle;
    circle.check_set(&opening.set)?;
    let updates = unbundle(circle, &opening.set, &opening.sealed)?;
    let closing = circle.closing(&updates.iter().map(|(index, update)| (*index, update.salt)).collect());
    if voted != Some(&closing) {
        return Err(Objection::NotVoted { round: circle.terms().round });
    }
    check_votes(circle, &closing, &opening.votes)?;
    let mut shares = Vec::new();
    let mut pairs = Vec::new();
    for (index, update) in &updates {
        let root = if *index == seat.index {
            let secret = secret.ok_or_else(|| Objection::Seal { worker: circle.name(*index).into() })?;
            secret.own_seals(circle)
        } else {
            seat.pair(*index)?
        };
        let keys = SealKeys { circle, from: *index, to: seat.index, salt: &update.salt, root: &root };
        shares.extend(keys.open_own(update.own)?);
        pairs.extend(absent(&keys, update, &opening.set)?);
    }
    shares.extend(pairs);
    Ok(shares)
}

/// Shares of an update's masks with neighbours that are not in the set, and of no others.
fn absent(keys: &SealKeys<'_>, update: &Bundled<'_>, set: &BTreeSet<usize>) -> Result<Vec<u8>, Objection> {
    let Some(sealed) = update.pairs else { return Ok(Vec::new()) };
    let shares = keys.open_pairs(sealed)?;
    let around = keys.circle.neighbours(keys.from);
    let (shares, _) = shares.as_chunks::<32>();
    let absent = around.iter().zip(shares).filter(|(other, _)| !set.contains(other));
    Ok(absent.flat_map(|(_, share)| *share).collect())
}

/// Every vote must be that of the helper under whose number it stands, and they must be enough.
fn check_votes(
    circle: &Circle,
    closing: &Digest,
    votes: &BTreeMap<usize, Signature>,
) -> Result<(), Objection> {
    for (helper, signature) in votes {
        let index = *circle.helping().get(*helper).ok_or(Objection::NoMember { index: *helper })?;
        if !is_vote(&circle.members()[index].vouching_key, closing, signature) {
            return Err(Objection::BadVote { worker: circle.name(index).into() });
        }
    }
    let there = votes.len();
    let threshold = circle.sizes().threshold();
    if there < threshold { Err(Objection::FewVotes { there, threshold }) } else { Ok(()) }
}
