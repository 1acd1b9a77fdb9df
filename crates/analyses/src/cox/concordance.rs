//! Harrell's concordance over the pairs of rows within a site and stratum, with its infinitesimal jackknife error.

use std::collections::BTreeMap;

use super::follow_up::{Observation, ScoredRows};
use crate::exact_sum::{SumReader, WideSum};

pub(super) const WORDS: usize = 5 * WideSum::WORDS;

/// A Fenwick tree of weights by the rank of the linear predictor.
struct RankedWeights(Vec<f64>);

impl RankedWeights {
    fn add(&mut self, rank: usize, weight: f64) {
        let mut node = rank;
        while node < self.0.len() {
            self.0[node] += weight;
            node |= node + 1;
        }
    }

    fn below(&self, mut rank: usize) -> f64 {
        let mut sum = 0.0;
        while rank > 0 {
            sum += self.0[rank - 1];
            rank &= rank - 1;
        }
        sum
    }

    /// Returns the weight below a rank, with half of the weight at it, and the total weight.
    fn compare(&self, rank: usize) -> [f64; 2] {
        [f64::midpoint(self.below(rank), self.below(rank + 1)), self.below(self.0.len())]
    }
}

/// The state of a pass through one stratum, from the latest time to the earliest.
struct PairCounter<'a> {
    stratum: &'a [Observation],
    ranks: Vec<usize>,
    at_risk: RankedWeights,
    events: RankedWeights,
    /// The weight of each row's concordant partners, and of all its comparable partners.
    partners: Vec<[f64; 2]>,
}

impl PairCounter<'_> {
    /// Adds a row to the risk set (`sign` 1) or removes it (−1). The events between the two calls are its partners.
    fn update_risk_set(&mut self, index: usize, sign: f64) {
        self.at_risk.add(self.ranks[index], sign * self.stratum[index].weight);
        let [lower, all] = self.events.compare(self.ranks[index]);
        self.partners[index][0] -= sign * (all - lower);
        self.partners[index][1] -= sign * all;
    }

    fn count(mut self) -> Vec<[f64; 2]> {
        let stratum = self.stratum;
        let mut by_entry: Vec<usize> = (0..stratum.len()).collect();
        by_entry.sort_by(|&a, &b| stratum[a].entry.total_cmp(&stratum[b].entry));
        let mut tied = 0..0;
        for rows in stratum.chunk_by(|a, b| (a.time, a.is_event) == (b.time, b.is_event)) {
            tied = tied.end..tied.end + rows.len();
            while let Some(index) = by_entry.pop_if(|index| stratum[*index].entry >= rows[0].time) {
                self.update_risk_set(index, -1.0);
            }
            // Tied events are not comparable, so they join the risk set afterwards.
            for index in tied.clone().filter(|_| rows[0].is_event) {
                self.partners[index] = self.at_risk.compare(self.ranks[index]);
                self.events.add(self.ranks[index], stratum[index].weight);
            }
            for index in tied.clone() {
                self.update_risk_set(index, 1.0);
            }
        }
        for index in by_entry {
            self.update_risk_set(index, -1.0);
        }
        self.partners
    }
}

/// Appends a site's sums. `cluster` identifies the independent unit that a row belongs to.
pub(super) fn write(rows: &ScoredRows, cluster: &dyn Fn(usize) -> u64, answer: &mut Vec<i64>) {
    let mut z = vec![0.0; rows.terms()];
    let mut clusters: BTreeMap<u64, [f64; 2]> = BTreeMap::new();
    for stratum in rows.strata() {
        let predictors: Vec<f64> = stratum.iter().map(|row| rows.predictor(row, &mut z)).collect();
        let mut sorted = predictors.clone();
        sorted.sort_unstable_by(f64::total_cmp);
        let ranks = predictors.iter().map(|value| sorted.partition_point(|other| other < value)).collect();
        let [at_risk, events] = [(); 2].map(|()| RankedWeights(vec![0.0; stratum.len() + 1]));
        let counter =
            PairCounter { stratum, ranks, at_risk, events, partners: vec![[0.0; 2]; stratum.len()] };
        for (row, partners) in stratum.iter().zip(counter.count()) {
            let pairs = clusters.entry(cluster(row.row)).or_default();
            *pairs = [0, 1].map(|kind| pairs[kind] + row.weight * partners[kind]);
        }
    }
    let mut sums = [WideSum::ZERO; 5];
    for [concordant, all] in clusters.into_values() {
        for (sum, term) in
            sums.iter_mut().zip([concordant, all, concordant * concordant, concordant * all, all * all])
        {
            sum.add(term);
        }
    }
    for sum in sums {
        sum.write(answer);
    }
}

/// Returns the concordance and its standard error. They are NaN if no pair is comparable.
pub(super) fn read(reader: &mut SumReader) -> [f64; 2] {
    let [concordant, all, concordant_squares, products, all_squares] = [(); 5].map(|()| reader.wide());
    let concordance = concordant / all;
    let squares = concordant_squares - 2.0 * concordance * products + concordance * concordance * all_squares;
    // Each pair was counted at both of its rows.
    [concordance, libm::sqrt(squares.max(0.0)) / (all / 2.0)]
}
