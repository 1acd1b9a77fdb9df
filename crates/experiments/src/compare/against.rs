//! Paired differences over seeds, and whether chance explains them.
//!
//! A seed gives all settings the same division of the data and the same cohorts, so the difference of a pair varies less
//! than its parts. If two settings were equally good, each difference would have either sign with the same chance: p is
//! the share of all signs whose mean is at least as far from 0 (Fisher's randomisation test), corrected for the number of
//! comparisons (Holm 1979). With n seeds it is at least 2/2ⁿ.

use super::group::Over;
use algorithms::seed::derive;
use std::collections::BTreeMap;

/// Pairs up to which all signs are tried.
const EXACT: usize = 16;
/// Random signs for more pairs.
const DRAWS: u64 = 1 << 16;
/// Value below which p counts.
const LEVEL: f64 = 0.05;
/// Pairs that are enough for any number of comparisons.
const MOST: usize = 64;

/// Smallest p that so many pairs can have in one of so many comparisons.
pub(super) fn least(pairs: usize, comparisons: usize) -> f64 {
    (comparisons as f64 * 2.0 / 2.0_f64.powi(pairs as i32)).min(1.0)
}

/// Fewest pairs with which p can fall below 0.05 in one of so many comparisons.
pub(super) fn fewest(comparisons: usize) -> usize {
    (1..MOST).find(|pairs| least(*pairs, comparisons) < LEVEL).unwrap_or(MOST)
}

/// Difference of a row from the one that it is held against.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Difference {
    /// Difference of each seed that both have.
    pub(super) pairs: BTreeMap<u64, f64>,
    /// Chance of a difference so large between equals; absent without a pair.
    pub(super) p: Option<f64>,
}

impl Difference {
    /// The difference over the seeds.
    pub(super) fn over(&self) -> Option<Over> {
        Over::of(&self.pairs.values().copied().collect::<Vec<_>>())
    }
}

/// Differences of each row's values by seed to those of the row `base`, which has none.
pub(super) fn differences(values: &[BTreeMap<u64, f64>], base: usize) -> Vec<Option<Difference>> {
    let pairs = |row: &BTreeMap<u64, f64>| -> BTreeMap<u64, f64> {
        let common = row.iter().filter_map(|(seed, value)| Some((*seed, value - values[base].get(seed)?)));
        common.collect()
    };
    let mut found: Vec<Option<Difference>> = values
        .iter()
        .enumerate()
        .map(|(at, row)| {
            let pairs = pairs(row);
            let p = chance(&pairs.values().copied().collect::<Vec<_>>());
            (at != base).then_some(Difference { pairs, p })
        })
        .collect();
    correct(&mut found);
    found
}

/// Share of all signs with which the sum is at least as far from 0.
fn chance(differences: &[f64]) -> Option<f64> {
    let n = differences.len();
    let sum = |signs: &dyn Fn(usize) -> bool| -> f64 {
        differences.iter().enumerate().map(|(at, x)| if signs(at) { *x } else { -x }).sum()
    };
    // Sums that differ by rounding only are equal.
    let slack = 1e-9 * differences.iter().map(|x| x.abs()).sum::<f64>();
    let least = sum(&|_| true).abs() - slack;
    match n {
        0 => None,
        1..=EXACT => {
            let all = 1_u64 << n;
            let hits = (0..all).filter(|signs| sum(&|at| (signs >> at) & 1 == 1).abs() >= least).count();
            Some(hits as f64 / all as f64)
        }
        _ => {
            let sign = |draw: u64, at: usize| derive(draw, "signs", &[at as u64]) & 1 == 1;
            let hits = (0..DRAWS).filter(|draw| sum(&|at| sign(*draw, at)).abs() >= least).count();
            // The signs that were found are one more draw, so that p is never 0.
            Some((hits + 1) as f64 / (DRAWS + 1) as f64)
        }
    }
}

/// Holm's correction for the number of comparisons.
fn correct(found: &mut [Option<Difference>]) {
    let mut chances: Vec<&mut f64> = found.iter_mut().flatten().filter_map(|one| one.p.as_mut()).collect();
    chances.sort_by(|a, b| a.total_cmp(b));
    let count = chances.len();
    let mut worst = 0.0_f64;
    for (rank, p) in chances.into_iter().enumerate() {
        worst = worst.max((*p * (count - rank) as f64).min(1.0));
        *p = worst;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seeds(values: &[f64]) -> BTreeMap<u64, f64> {
        (0..).zip(values.iter().copied()).collect()
    }

    #[test]
    fn chances_are_those_of_all_signs() {
        assert_eq!(chance(&[]), None);
        assert_eq!(chance(&[0.3]), Some(1.0));
        // Only + + + + + + and its opposite are as far from 0.
        assert_eq!(chance(&[0.1, 0.2, 0.1, 0.3, 0.2, 0.1]), Some(2.0 / 64.0));
        assert_eq!(chance(&[0.0; 4]), Some(1.0));
        // Two of the 8 sums are 0, all others are at least as far from it as 0.2.
        assert_eq!(chance(&[0.1, 0.2, -0.1]), Some(6.0 / 8.0));
        let many: Vec<f64> = (0..20).map(|i| if i < 10 { 0.1 } else { -0.1 }).collect();
        assert_eq!(chance(&many), Some(1.0));
        assert!(chance(&[0.1; 20]).unwrap() < 1e-3);
    }

    #[test]
    fn more_comparisons_need_more_seeds() {
        assert_eq!([1, 2, 3, 6, 100].map(fewest), [6, 7, 7, 8, 12]);
        assert_eq!((least(6, 3), least(1, 5)), (6.0 / 64.0, 1.0));
    }

    #[test]
    fn only_common_seeds_are_paired_and_p_is_corrected() {
        let base = seeds(&[0.5, 0.6, 0.7, 0.5, 0.6, 0.7]);
        let better: BTreeMap<u64, f64> = base.iter().map(|(seed, value)| (*seed, value + 0.1)).collect();
        let other = BTreeMap::from([(5, 0.7), (9, 0.1)]);
        let found = differences(&[better, base, other], 1);
        assert_eq!(found[1], None);
        let better = found[0].as_ref().unwrap();
        // Two comparisons: twice 2/64.
        assert_eq!((better.pairs.len(), better.p), (6, Some(4.0 / 64.0)));
        assert!((better.over().unwrap().mean - 0.1).abs() < 1e-12);
        let other = found[2].as_ref().unwrap();
        assert_eq!((other.pairs.keys().collect::<Vec<_>>(), other.p), (vec![&5], Some(1.0)));
    }
}
