//! Chooses the best split of a node from its summed histogram.

use std::ops::{Add, RangeInclusive, Sub};

use serde::{Deserialize, Serialize};

use super::{
    histogram::BIN_WORDS,
    invalid,
    objective::UNIT,
    problem::Problem,
    tree::{Condition, Node, Setup, Split, saturate},
};
use crate::{AnalysisError, count::Count};

/// The smallest gain of a split, as in XGBoost. It is scaled down for an outcome in small units.
const MIN_GAIN: f64 = 1e-6;
/// The most levels that a split sends right, which limits overfitting. XGBoost calls it `max_cat_threshold`.
const MAX_LISTED_LEVELS: usize = 64;

/// The sums over some rows, in words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Sums {
    gradient: i64,
    hessian: i64,
    /// The word of a [`Count`].
    pub(super) rows: i64,
}

impl Sums {
    fn count(self) -> Count {
        Count::from_word(self.rows)
    }

    pub(super) fn parse_all(words: &[i64]) -> Vec<Self> {
        words
            .as_chunks::<BIN_WORDS>()
            .0
            .iter()
            .map(|bin| Self { gradient: bin[0], hessian: bin[1], rows: bin[2] })
            .collect()
    }

    fn total(bins: &[Self]) -> Self {
        bins.iter().fold(Self::default(), |total, &bin| total + bin)
    }
}

// The operators wrap, so that invalid sums cannot cause a panic before they are rejected.
impl Add for Sums {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            gradient: self.gradient.wrapping_add(other.gradient),
            hessian: self.hessian.wrapping_add(other.hessian),
            rows: self.rows.wrapping_add(other.rows),
        }
    }
}

impl Sub for Sums {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            gradient: self.gradient.wrapping_sub(other.gradient),
            hessian: self.hessian.wrapping_sub(other.hessian),
            rows: self.rows.wrapping_sub(other.rows),
        }
    }
}

/// A split with the sums of its left and right child.
#[derive(Debug)]
pub(super) struct ChosenSplit {
    pub(super) split: Split,
    pub(super) gain: f64,
    pub(super) children: [Sums; 2],
}

/// Evaluates histograms under the settings of one run.
#[derive(Debug)]
pub(super) struct SplitFinder<'a> {
    problem: &'a Problem,
    bin_counts: Vec<usize>,
    scale: f64,
}

impl<'a> SplitFinder<'a> {
    pub(super) fn new(problem: &'a Problem, setup: &Setup) -> Self {
        Self { problem, bin_counts: setup.bin_counts(problem), scale: setup.scale }
    }

    /// Returns the number of bins in a histogram.
    pub(super) fn bins(&self) -> usize {
        self.bin_counts.iter().sum()
    }

    fn by_feature<'b>(&self, mut histogram: &'b [Sums]) -> impl Iterator<Item = &'b [Sums]> {
        self.bin_counts.iter().map_while(move |&bins| histogram.split_off(..bins))
    }

    /// Returns the sums of a node, after checking that its histogram covers exactly `rows` rows.
    pub(super) fn total(&self, histogram: &[Sums], rows: i64) -> Result<Sums, AnalysisError> {
        let total = self.by_feature(histogram).next().map_or_default(Sums::total);
        let is_possible =
            |bin: &Sums| (0..=rows).contains(&bin.rows) && bin.hessian >= bin.count().rows() as i64;
        let is_consistent = histogram.len() == self.bins()
            && total.rows == rows
            && histogram.iter().all(is_possible)
            && self.by_feature(histogram).all(|bins| Sums::total(bins) == total);
        if is_consistent {
            return Ok(total);
        }
        Err(invalid(
            "the histograms contradict earlier rounds, so a site's rows have changed: start the analysis again",
        ))
    }

    fn gradient(&self, sums: Sums) -> f64 {
        sums.gradient as f64 / UNIT * self.scale
    }

    /// Returns the Newton step, before the learning rate.
    fn weight(&self, sums: Sums) -> f64 {
        -self.gradient(sums) / (sums.hessian as f64 / UNIT + self.problem.settings.l2)
    }

    fn score(&self, sums: Sums) -> f64 {
        -self.gradient(sums) * self.weight(sums)
    }

    pub(super) fn leaf(&self, sums: Sums) -> Node {
        let value = saturate(self.problem.rate * self.weight(sums));
        Node { value, cover: saturate(sums.hessian as f64 / UNIT), ..Node::default() }
    }

    /// Returns the split with the highest gain, if any is allowed. The first of equal gains wins.
    pub(super) fn best(&self, histogram: &[Sums], total: Sums) -> Option<ChosenSplit> {
        let mut best = None;
        let mut to_beat = MIN_GAIN * (self.scale * self.scale).min(1.0);
        for (feature, bins) in self.by_feature(histogram).enumerate() {
            let (&missing, bins) = bins.split_last()?;
            let is_categorical = self.problem.levels(feature).is_some();
            for order in self.scan_orders(feature, bins) {
                // XGBoost cannot load a categorical split without a level.
                let lengths = usize::from(is_categorical)..=order.len();
                let ordered: Vec<Sums> = order.iter().map(|&bin| bins[bin]).collect();
                let Some((gain, moved, missing_left, right)) =
                    self.scan(&ordered, lengths, missing, total, to_beat)
                else {
                    continue;
                };
                let condition = if is_categorical {
                    let mut levels: Vec<u16> = order[..moved].iter().map(|&level| level as u16).collect();
                    levels.sort_unstable();
                    Condition::Levels(levels)
                } else {
                    Condition::Below(bins.len() - moved)
                };
                let split = Split { feature, condition, missing_left };
                best = Some(ChosenSplit { split, gain, children: [total - right, right] });
                to_beat = gain;
            }
        }
        best
    }

    /// Returns the orders in which to move a feature's bins to the right child.
    ///
    /// Levels are ordered by their leaf weight (Fisher 1958). A level with fewer than `min_count` rows in the node
    /// always stays left, so that the model does not name it. Both directions are tried for that reason.
    fn scan_orders(&self, feature: usize, bins: &[Sums]) -> Vec<Vec<usize>> {
        if self.problem.levels(feature).is_none() {
            return vec![(1..bins.len()).rev().collect()];
        }
        let min_count = self.problem.settings.min_count;
        let mut order: Vec<usize> =
            (0..bins.len()).filter(|&level| bins[level].count().people() >= min_count).collect();
        order.sort_by(|&a, &b| self.weight(bins[a]).total_cmp(&self.weight(bins[b])));
        let reversed = order.iter().rev().copied().take(MAX_LISTED_LEVELS).collect();
        order.truncate(MAX_LISTED_LEVELS);
        vec![order, reversed]
    }

    /// Returns the best prefix of `bins` with a gain above `to_beat`: its gain, its length, whether missing values
    /// go left, and the sums of the right child.
    fn scan(
        &self,
        bins: &[Sums],
        lengths: RangeInclusive<usize>,
        missing: Sums,
        total: Sums,
        mut to_beat: f64,
    ) -> Option<(f64, usize, bool, Sums)> {
        let settings = &self.problem.settings;
        let is_allowed = |child: Sums| {
            child.count().people() >= settings.min_count
                && child.hessian as f64 >= settings.min_child_weight * UNIT
        };
        let parent = self.score(total);
        let mut best = None;
        let mut moved = Sums::total(bins.get(..*lengths.start())?);
        for length in lengths {
            for (missing_left, right) in [(true, moved), (false, moved + missing)] {
                let left = total - right;
                let gain = self.score(left) + self.score(right) - parent;
                if gain > to_beat && is_allowed(left) && is_allowed(right) {
                    // Without missing values in training, later ones follow the majority.
                    let missing_left = if missing.rows == 0 {
                        left.count().rows() >= right.count().rows()
                    } else {
                        missing_left
                    };
                    best = Some((gain, length, missing_left, right));
                    to_beat = gain;
                }
            }
            moved = moved + bins.get(length).copied().unwrap_or_default();
        }
        best
    }
}
