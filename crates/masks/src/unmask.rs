//! The coordinator's work with masks: it compares those of both ends before an update is added, and takes off what is
//! left when a set is summed up.

use crate::{
    Circle, Digest, Masks, Receipt, Secret, Sign,
    sealed::read_shares,
    seat::{sign, tag},
    shares::Weights,
};
use std::collections::BTreeMap;

/// Members among `others` whose masks with this one differ from its own. Keys, federation secrets or models are not the
/// same there, and the sum would be noise.
pub fn differing(
    circle: &Circle,
    index: usize,
    receipt: &Receipt,
    others: &BTreeMap<usize, Receipt>,
) -> Vec<usize> {
    let differs = |(at, other): (usize, usize)| {
        let theirs = others.get(&other)?;
        (theirs.tags[1 + circle.rank(other, index)] != receipt.tags[1 + at]).then_some(other)
    };
    circle.neighbours(index).into_iter().enumerate().filter_map(differs).collect()
}

/// The member whose masks differ from those of most others, and of more than any other member does: it is the one that
/// is wrong. Left out, it spoils no sum. `None` if nobody differs, or if nobody can tell which of two is right.
pub fn outlier(circle: &Circle, receipts: &BTreeMap<usize, Receipt>) -> Option<usize> {
    let count = |(index, receipt): (&usize, &Receipt)| {
        let there = circle.neighbours(*index).iter().filter(|other| receipts.contains_key(other)).count();
        let differing = differing(circle, *index, receipt, receipts).len();
        (2 * differing > there).then_some((differing, *index))
    };
    let mut suspects: Vec<(usize, usize)> = receipts.iter().filter_map(count).collect();
    suspects.sort_unstable();
    let (most, index) = suspects.pop()?;
    suspects.iter().all(|(differing, _)| *differing < most).then_some(index)
}

/// Result of joining shares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unmasked {
    /// To be applied to the masked sum, which is the sum of the updates then.
    pub masks: Masks,
    /// Number of a helper whose shares were wrong.
    pub liar: Option<usize>,
}

/// Joins the shares of at least `threshold` helpers. If some do not fit, each helper is left out in turn, which finds
/// one that lies; else the answer is the member on whose update the secret lies that cannot be joined.
///
/// # Panics
/// If there are fewer helpers, or if a helper gave more or fewer shares than [`Circle::wanted`] names.
pub fn unmask(
    circle: &Circle,
    receipts: &BTreeMap<usize, Receipt>,
    shares: &BTreeMap<usize, Vec<u8>>,
) -> Result<Unmasked, usize> {
    let wanted = circle.wanted(&receipts.keys().copied().collect());
    let read = |(helper, bytes): (&usize, &Vec<u8>)| {
        (*helper, read_shares(bytes, wanted.len()).expect("the length was checked").to_vec())
    };
    let shares: BTreeMap<usize, Vec<Digest>> = shares.iter().map(read).collect();
    let threshold = circle.sizes().threshold();
    let without = |liar: Option<usize>| {
        let others = shares.keys().copied().filter(|helper| Some(*helper) != liar);
        let helpers: Vec<usize> = others.take(threshold).collect();
        (helpers.len() == threshold).then(|| join(circle, receipts, &wanted, &helpers, &shares))
    };
    let misfit = match without(None).expect("as many helpers as the threshold") {
        Ok(masks) => return Ok(Unmasked { masks, liar: None }),
        Err(misfit) => misfit,
    };
    let mut suspects = shares.keys().take(threshold);
    let found = suspects.find_map(|helper| Some((*helper, without(Some(*helper))?.ok()?)));
    found.map(|(helper, masks)| Unmasked { masks, liar: Some(helper) }).ok_or(misfit)
}

/// Masks to be taken off, from the shares of as many helpers as the threshold; else the first member whose secret does
/// not fit its tag.
fn join(
    circle: &Circle,
    receipts: &BTreeMap<usize, Receipt>,
    wanted: &[Secret],
    helpers: &[usize],
    shares: &BTreeMap<usize, Vec<Digest>>,
) -> Result<Masks, usize> {
    let weights = Weights::of(helpers);
    let mut masks = Masks::default();
    for (at, secret) in wanted.iter().enumerate() {
        let seed = weights.join(helpers.iter().map(|helper| shares[helper][at]));
        let place = secret.with.map_or(0, |other| 1 + circle.rank(secret.of, other));
        if tag(&seed) != receipts[&secret.of].tags[place] {
            return Err(secret.of);
        }
        masks.push(seed, secret.with.map_or(Sign::Plus, |other| sign(secret.of, other)).opposite());
    }
    Ok(masks)
}
