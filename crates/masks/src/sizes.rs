//! How many neighbours a member masks with, how many helpers hold shares, and how many of them must agree.
//!
//! Up to 64 members everybody is everybody's neighbour and helper: no graph, no assumption, nothing that a coordinator
//! could try until it suits it. Above that a table counts, for a tenth of the members on the coordinator's side and
//! another tenth missing. The coordinator may try cohorts until their order suits it, so both of these are at most
//! 2⁻⁶⁰ in each row (n members, γ = 1/10):
//!
//! * honest members fall apart into parts that could be summed up alone, although everybody in a set has ¾ of its k
//!   neighbours there: `n · P[Hypergeometric(n, γn, k/2) ≥ ⌈3k/4⌉ − k/2]`;
//! * more helpers than `colluding` are on its side: `P[Hypergeometric(n, γn, helpers) > colluding]`.
//!
//! The table is shipped and not computed, so that every version on every machine agrees.
//!
//! *Two sets cannot both be opened*: each needs `threshold` votes, so `2 · threshold − helpers > colluding` helpers
//! would have voted twice, and one of them is honest.
//!
//! That argument allows no colluder among three members. A group of three tolerates one for another reason: every set
//! contains all three members, and a worker uploads only once for such a group.

/// Most members of a circle in which everybody masks with everybody.
pub(crate) const COMPLETE_MAX: usize = 64;

/// Members, degree, helpers, threshold: the first row that is large enough counts.
const SPARSE: [[usize; 4]; 6] = [
    [100, 42, 25, 18],
    [200, 82, 43, 32],
    [300, 110, 53, 40],
    [1_000, 154, 71, 53],
    [3_000, 174, 77, 58],
    [10_000, 186, 79, 59],
];

/// Numbers that follow from how many members there are. A worker computes them itself, whatever a coordinator says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Neighbours of each member: all others, or an even number.
    pub degree: usize,
    /// Members that hold shares.
    pub helpers: usize,
    /// Helpers that may be on the coordinator's side.
    pub colluding: usize,
}

impl Sizes {
    /// The sizes for that many members; `None` if there are too few or too many.
    pub fn of(members: usize) -> Option<Self> {
        if (2..=COMPLETE_MAX).contains(&members) {
            return Some(Self { degree: members - 1, helpers: members, colluding: (members - 1) / 3 });
        }
        let [_, degree, helpers, threshold] =
            *SPARSE.iter().find(|[most, ..]| (1..=*most).contains(&members))?;
        (members > COMPLETE_MAX).then_some(Self { degree, helpers, colluding: 2 * threshold - helpers - 1 })
    }

    /// Helpers that must vote for a set, and give their shares, before it is opened.
    pub fn threshold(&self) -> usize {
        usize::midpoint(self.helpers, self.colluding) + 1
    }

    /// Updates for which a round waits. Above 64 members more than [`Sizes::least`]: everybody in a set must have ¾ of its
    /// neighbours there, and with fewer than ¾ of all members nearly nobody has.
    pub fn enough(&self, members: usize) -> usize {
        let whole = if members > COMPLETE_MAX { (3 * members).div_ceil(4) } else { 0 };
        whole.max(self.least(members))
    }

    /// Fewest updates in a sum: an honest worker is never alone among those who collude, nor with one other, who
    /// could read it out of the new model.
    pub fn least(&self, members: usize) -> usize {
        let colluding = if self.helpers == members { self.colluding } else { members / 10 };
        (2 + colluding).max(members.min(3))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_circles_have_the_published_thresholds() {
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
            let sizes = Sizes::of(members).unwrap();
            let found = (members, sizes.threshold(), sizes.colluding, sizes.least(members));
            assert_eq!(found, (members, threshold, colluding, least));
        }
    }

    #[test]
    fn two_sets_would_need_an_honest_helper_that_votes_twice() {
        for members in 2..=10_000 {
            let sizes = Sizes::of(members).unwrap();
            assert!(2 * sizes.threshold() - sizes.helpers > sizes.colluding, "{members}: {sizes:?}");
            assert!(sizes.threshold() <= sizes.helpers && sizes.helpers <= members, "{members}: {sizes:?}");
        }
    }

    #[test]
    fn nobody_is_summed_up_alone_or_in_a_crowd_without_a_row() {
        assert_eq!([0, 1, 10_001].map(Sizes::of), [None; 3]);
    }
}
