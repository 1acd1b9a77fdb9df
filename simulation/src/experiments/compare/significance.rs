//! Paired significance tests across seeds.
//!
//! Runs with the same seed share their data partition and cohorts, so paired differences vary less than the
//! individual results. If two settings are equally good, each difference is equally likely to be positive or
//! negative. The p-value is the fraction of sign assignments whose mean is at least as far from 0 as the
//! observed mean (Fisher's randomisation test). It is corrected for multiple comparisons (Holm 1979). With n
//! seeds, p is at least 2/2ⁿ.

use super::group::SeedStatistics;
use algorithms::seed::derive;
use std::collections::BTreeMap;

/// Maximum number of pairs for which all sign assignments are enumerated.
const EXACT: usize = 16;
/// Number of random sign assignments sampled when there are more pairs.
const DRAWS: u64 = 1 << 16;
/// Significance level.
const LEVEL: f64 = 0.05;
/// Upper limit when searching for the required number of pairs.
const MOST: usize = 64;

/// Returns the smallest corrected p-value that is possible with the given numbers of pairs and comparisons.
pub(super) fn min_p_value(pairs: usize, comparisons: usize) -> f64 {
    (comparisons as f64 * 2.0 / 2.0_f64.powi(pairs as i32)).min(1.0)
}

/// Returns the minimum number of pairs with which the corrected p-value can fall below 0.05.
pub(super) fn min_pairs(comparisons: usize) -> usize {
    (1..MOST).find(|pairs| min_p_value(*pairs, comparisons) < LEVEL).unwrap_or(MOST)
}

/// Paired difference between a row and the baseline row.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PairedDifference {
    /// Difference for each seed that both rows have.
    pub(super) pairs: BTreeMap<u64, f64>,
    /// Two-sided p-value, or `None` if the rows have no seed in common.
    pub(super) p: Option<f64>,
}

impl PairedDifference {
    /// Returns the mean and standard deviation of the differences.
    pub(super) fn statistics(&self) -> Option<SeedStatistics> {
        SeedStatistics::from_values(&self.pairs.values().copied().collect::<Vec<_>>())
    }
}

/// Compares each row's per-seed values with those of row `base`. The entry for `base` itself is `None`.
pub(super) fn differences(values: &[BTreeMap<u64, f64>], base: usize) -> Vec<Option<PairedDifference>> {
    let pairs = |row: &BTreeMap<u64, f64>| -> BTreeMap<u64, f64> {
        let common = row.iter().filter_map(|(seed, value)| Some((*seed, value - values[base].get(seed)?)));
        common.collect()
    };
    let mut found: Vec<Option<PairedDifference>> = values
        .iter()
        .enumerate()
        .map(|(at, row)| {
            let pairs = pairs(row);
            let p = p_value(&pairs.values().copied().collect::<Vec<_>>());
            (at != base).then_some(PairedDifference { pairs, p })
        })
        .collect();
    holm_correction(&mut found);
    found
}

/// Returns the fraction of sign assignments whose sum is at least as far from 0 as the observed sum.
fn p_value(differences: &[f64]) -> Option<f64> {
    let n = differences.len();
    let sum = |signs: &dyn Fn(usize) -> bool| -> f64 {
        differences.iter().enumerate().map(|(at, x)| if signs(at) { *x } else { -x }).sum()
    };
    // Treat sums that differ only by rounding as equal.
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
            // Count the observed signs as one more sample, so that p is never 0.
            Some((hits + 1) as f64 / (DRAWS + 1) as f64)
        }
    }
}

/// Applies Holm's correction for multiple comparisons.
fn holm_correction(found: &mut [Option<PairedDifference>]) {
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
    fn p_values_enumerate_all_sign_assignments() {
        assert_eq!(p_value(&[]), None);
        assert_eq!(p_value(&[0.3]), Some(1.0));
        // Only the all-positive and all-negative assignments are this far from 0.
        assert_eq!(p_value(&[0.1, 0.2, 0.1, 0.3, 0.2, 0.1]), Some(2.0 / 64.0));
        assert_eq!(p_value(&[0.0; 4]), Some(1.0));
        // Two of the 8 sums are 0. The others have a magnitude of at least 0.2.
        assert_eq!(p_value(&[0.1, 0.2, -0.1]), Some(6.0 / 8.0));
        let many: Vec<f64> = (0..20).map(|i| if i < 10 { 0.1 } else { -0.1 }).collect();
        assert_eq!(p_value(&many), Some(1.0));
        assert!(p_value(&[0.1; 20]).unwrap() < 1e-3);
    }

    #[test]
    fn more_comparisons_need_more_seeds() {
        assert_eq!([1, 2, 3, 6, 100].map(min_pairs), [6, 7, 7, 8, 12]);
        assert_eq!((min_p_value(6, 3), min_p_value(1, 5)), (6.0 / 64.0, 1.0));
    }

    #[test]
    fn only_common_seeds_are_paired_and_p_is_corrected() {
        let base = seeds(&[0.5, 0.6, 0.7, 0.5, 0.6, 0.7]);
        let better: BTreeMap<u64, f64> = base.iter().map(|(seed, value)| (*seed, value + 0.1)).collect();
        let other = BTreeMap::from([(5, 0.7), (9, 0.1)]);
        let found = differences(&[better, base, other], 1);
        assert_eq!(found[1], None);
        let better = found[0].as_ref().unwrap();
        // With two comparisons, the correction doubles 2/64.
        assert_eq!((better.pairs.len(), better.p), (6, Some(4.0 / 64.0)));
        assert!((better.statistics().unwrap().mean - 0.1).abs() < 1e-12);
        let other = found[2].as_ref().unwrap();
        assert_eq!((other.pairs.keys().collect::<Vec<_>>(), other.p), (vec![&5], Some(1.0)));
    }
}
