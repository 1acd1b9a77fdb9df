//! Release of shares by a helper. For a survivor set, it releases its shares of each survivor's self mask and
//! of the pairwise masks between survivors and dropouts.
//!
//! The helper does not trust the coordinator. It recomputes the set ID from the salts in the request, and
//! requires that ID to match its own last vote and to be signed by a threshold of helpers. Secret sharing
//! alone is not enough: by sending different sets to 5 honest helpers out of 7, a coordinator with 2
//! colluders could unmask a single update.

use crate::{
    Digest, MaskingGroup, ProtocolRefusal,
    keys::{Signature, is_valid_vote},
    membership::{GroupMembership, UploadSecret},
    trailer::{BundleEntry, ShareEncryptionKeys, unbundle},
};
use std::collections::{BTreeMap, BTreeSet};

/// The coordinator's request for a helper's shares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareRequest {
    /// Indices of the members in the survivor set.
    pub set: BTreeSet<usize>,
    /// Votes by helper number, so each helper counts once.
    pub votes: BTreeMap<usize, Signature>,
    /// The shares that the survivors encrypted for this helper. See [`crate::bundle`].
    pub sealed: Vec<u8>,
}

/// Validates the request and returns this helper's shares, in the order of [`MaskingGroup::required_seeds`]. `voted` is the
/// set ID of the helper's last vote, and `secret` is the secret of its own upload.
pub(crate) fn reveal(
    seat: &GroupMembership<'_>,
    opening: &ShareRequest,
    voted: Option<&Digest>,
    secret: Option<&UploadSecret>,
) -> Result<Vec<u8>, ProtocolRefusal> {
    let group = seat.group;
    group.check_set(&opening.set)?;
    let updates = unbundle(group, &opening.set, &opening.sealed)?;
    let closing =
        group.survivor_set_id(&updates.iter().map(|(index, update)| (*index, update.salt)).collect());
    if voted != Some(&closing) {
        return Err(ProtocolRefusal::NotVoted { round: group.terms().round });
    }
    check_votes(group, &closing, &opening.votes)?;
    let mut shares = Vec::new();
    let mut pairs = Vec::new();
    for (index, update) in &updates {
        let root = if *index == seat.index {
            let secret = secret.ok_or_else(|| ProtocolRefusal::Seal { worker: group.name(*index).into() })?;
            secret.self_encryption_key(group)
        } else {
            seat.pairwise_key(*index)?
        };
        let keys =
            ShareEncryptionKeys { group, from: *index, to: seat.index, salt: &update.salt, root: &root };
        shares.extend(keys.decrypt_self_share(update.own)?);
        pairs.extend(dropout_shares(&keys, update, &opening.set)?);
    }
    shares.extend(pairs);
    Ok(shares)
}

/// Decrypts an update's pairwise shares and returns only those for neighbours outside `set`.
fn dropout_shares(
    keys: &ShareEncryptionKeys<'_>,
    update: &BundleEntry<'_>,
    set: &BTreeSet<usize>,
) -> Result<Vec<u8>, ProtocolRefusal> {
    let Some(sealed) = update.pairs else { return Ok(Vec::new()) };
    let shares = keys.decrypt_pairwise_shares(sealed)?;
    let around = keys.group.neighbours(keys.from);
    let (shares, _) = shares.as_chunks::<32>();
    let absent = around.iter().zip(shares).filter(|(other, _)| !set.contains(other));
    Ok(absent.flat_map(|(_, share)| *share).collect())
}

/// Checks that each vote is signed by the helper that it is attributed to, and that the votes reach the
/// threshold.
fn check_votes(
    group: &MaskingGroup,
    closing: &Digest,
    votes: &BTreeMap<usize, Signature>,
) -> Result<(), ProtocolRefusal> {
    for (helper, signature) in votes {
        let index =
            *group.helper_indices().get(*helper).ok_or(ProtocolRefusal::NoMember { index: *helper })?;
        if !is_valid_vote(&group.members()[index].vouching_key, closing, signature) {
            return Err(ProtocolRefusal::BadVote { worker: group.name(index).into() });
        }
    }
    let there = votes.len();
    let threshold = group.sizes().threshold();
    if there < threshold { Err(ProtocolRefusal::FewVotes { there, threshold }) } else { Ok(()) }
}
