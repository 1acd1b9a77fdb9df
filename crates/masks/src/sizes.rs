//! Parameters of a masking group: the number of neighbours, the size of the helper committee and its
//! threshold.
//!
//! With up to 64 members, every member is a helper and a neighbour of all others. Nothing is sampled, so the
//! coordinator has nothing to bias. Larger groups use a table designed for 10% colluders and another 10%
//! dropouts. The coordinator can try many cohorts in search of a favourable order, so each row keeps both of
//! these probabilities at or below 2⁻⁶⁰ (n members, γ = 1/10):
//!
//! * The honest members split into parts that could be summed separately, even though every survivor has ¾ of
//!   its k
//!   neighbours in the set: `n · P[Hypergeometric(n, γn, k/2) ≥ ⌈3k/4⌉ − k/2]`.
//! * More than `colluding` helpers collude: `P[Hypergeometric(n, γn, helpers) > colluding]`.
//!
//! The table is hard-coded so that all versions and platforms agree.
//!
//! Two different sets cannot both be unmasked. Each needs `threshold` votes, so `2 · threshold − helpers >
//! colluding` helpers would have voted twice, including at least one honest helper.
//!
//! That argument allows no colluder among three members. A group of three tolerates one for another reason:
//! every set contains all three members, and a worker uploads only once for such a group.

/// Largest group whose neighbour graph is complete.
pub(crate) const COMPLETE_MAX: usize = 64;

/// Rows of (maximum members, degree, helpers, threshold). A group uses the first row that is large enough.
const SPARSE: [[usize; 4]; 6] = [
    [100, 42, 25, 18],
    [200, 82, 43, 32],
    [300, 110, 53, 40],
    [1_000, 154, 71, 53],
    [3_000, 174, 77, 58],
    [10_000, 186, 79, 59],
];

/// Group parameters derived from the number of members. Each worker computes them itself and does not trust
/// the coordinator for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupSizes {
    /// Number of neighbours of each member: either all other members, or an even number.
    pub degree: usize,
    /// Size of the helper committee, whose members hold the shares.
    pub helpers: usize,
    /// Number of colluding helpers that the group tolerates.
    pub colluding: usize,
}

impl GroupSizes {
    /// Returns the parameters for a group of `members`, or `None` if that size is unsupported.
    pub fn for_members(members: usize) -> Option<Self> {
        if (2..=COMPLETE_MAX).contains(&members) {
            return Some(Self { degree: members - 1, helpers: members, colluding: (members - 1) / 3 });
        }
        let [_, degree, helpers, threshold] =
            *SPARSE.iter().find(|[most, ..]| (1..=*most).contains(&members))?;
        (members > COMPLETE_MAX).then_some(Self { degree, helpers, colluding: 2 * threshold - helpers - 1 })
    }

    /// Returns how many helpers must vote for a set and release their shares before it can be unmasked.
    pub fn threshold(&self) -> usize {
        usize::midpoint(self.helpers, self.colluding) + 1
    }

    /// Returns the number of updates that a round waits for. Above 64 members this exceeds [`GroupSizes::min_set_size`],
    /// because each survivor needs ¾ of its neighbours, which is unlikely unless ¾ of all members survive.
    pub fn updates_to_wait_for(&self, members: usize) -> usize {
        let whole = if members > COMPLETE_MAX { (3 * members).div_ceil(4) } else { 0 };
        whole.max(self.min_set_size(members))
    }

    /// Returns the minimum number of updates in a sum: two more than the tolerated colluders, so that a sum
    /// always contains at least two honest updates. It is at least three unless the group has only two
    /// members.
    pub fn min_set_size(&self, members: usize) -> usize {
        let colluding = if self.helpers == members { self.colluding } else { members / 10 };
        (2 + colluding).max(members.min(3))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_groups_have_the_published_thresholds() {
        let rows = [
            (2, 2, 0, 2),
            (3, 2, 0, 3),
            (4, 3, 1, 3),
            (5, 4, 1, 3),
            (7, 5, 2, 4),
            (10, 7, 3, 5),
            (20, 14, 6, 8),
            (64, 43, 21, 23),
        ];
        for (members, threshold, colluding, least) in rows {
            let sizes = GroupSizes::for_members(members).unwrap();
            let found = (members, sizes.threshold(), sizes.colluding, sizes.min_set_size(members));
            assert_eq!(found, (members, threshold, colluding, least));
        }
    }

    #[test]
    fn two_sets_would_need_an_honest_helper_that_votes_twice() {
        for members in 2..=10_000 {
            let sizes = GroupSizes::for_members(members).unwrap();
            assert!(2 * sizes.threshold() - sizes.helpers > sizes.colluding, "{members}: {sizes:?}");
            assert!(sizes.threshold() <= sizes.helpers && sizes.helpers <= members, "{members}: {sizes:?}");
        }
    }

    #[test]
    fn groups_that_are_too_small_or_too_large_have_no_sizes() {
        assert_eq!([0, 1, 10_001].map(GroupSizes::for_members), [None; 3]);
    }
}
