//! Risk sets that span sites. Each site sends sums for each interval, and the coordinator evaluates the likelihood.
//!
//! Every row's terms are added exactly, so the fit has the same bits however the rows are split between sites.

use super::{
    follow_up::ScoredRows,
    intervals::Intervals,
    residuals::HazardStep,
    risk_set::{Moments, RiskSet},
};
use crate::{exact_sum::ExactSum, regression::Evaluation};

/// Sites cannot agree on a shift of the predictors, so these sums have a range of 2^120 and a unit of 2^-120.
type RiskSum = ExactSum<8>;
/// A lighter risk set has lost digits.
const MIN_WEIGHT: f64 = 1e-20;

/// An interval has the number and the weight of its events, their moments, and the difference between its risk set and
/// the previous one.
fn sums_per_interval(terms: usize) -> usize {
    2 + 2 * Moments::length(terms)
}

/// An answer has an overflow flag, the sums of the predictor and the terms over all events, and then the intervals.
pub(super) fn words(terms: usize, intervals: usize) -> usize {
    1 + RiskSum::WORDS * (1 + terms + intervals * sums_per_interval(terms))
}

/// Returns a site's answer for coarsened rows. In the sums over all events, each is multiplied by `factor` of its time.
pub(super) fn answer(rows: &ScoredRows, intervals: &Intervals, factor: &dyn Fn(f64) -> f64) -> Vec<i64> {
    let terms = rows.terms();
    let start = |interval: usize| 1 + terms + interval * sums_per_interval(terms);
    let (mut sums, mut fits) = (vec![RiskSum::ZERO; start(intervals.list.len())], true);
    let mut add = |start: usize, values: &[f64], factor: f64| {
        for (sum, value) in sums[start..].iter_mut().zip(values) {
            fits &= sum.add(factor * value);
        }
    };
    let (mut z, mut moments) = (vec![0.0; terms], Moments::new(terms));
    for row in &rows.observations {
        let at_risk = intervals.at_risk(row);
        if at_risk.is_empty() {
            continue;
        }
        let predictor = rows.predictor(row, &mut z);
        moments.values.fill(0.0);
        moments.add(&z, row.weight * libm::exp(predictor));
        add(start(at_risk.start) + 2 + moments.values.len(), &moments.values, 1.0);
        if at_risk.end < intervals.list.len() {
            add(start(at_risk.end) + 2 + moments.values.len(), &moments.values, -1.0);
        }
        if row.is_event {
            add(0, &[predictor], row.weight * factor(row.time));
            add(1, &z, row.weight * factor(row.time));
            add(start(at_risk.end - 1), &[1.0, row.weight], 1.0);
            if rows.corrects_ties {
                add(start(at_risk.end - 1) + 2, &moments.values, 1.0);
            }
        }
    }
    super::write_sums(&sums, fits)
}

/// The sum of all sites' answers.
#[derive(Debug)]
pub(super) struct PooledRiskSets {
    pub(super) overflowed: bool,
    event_predictors: f64,
    pub(super) event_terms: Vec<f64>,
    /// The end and the risk set of each interval.
    pub(super) sets: Vec<(f64, RiskSet)>,
}

impl PooledRiskSets {
    /// Reads a sum of [`words`] words. `events` is the known total, which bounds the work for a damaged sum.
    pub(super) fn read(sum: &[i64], terms: usize, intervals: &Intervals, mut events: usize) -> Self {
        let values =
            |words: &[i64]| -> Vec<f64> { words.chunks(RiskSum::WORDS).map(RiskSum::value).collect() };
        let (totals, rest) = sum[1..].split_at(RiskSum::WORDS * (1 + terms));
        let mut at_risk = vec![0_i64; RiskSum::WORDS * Moments::length(terms)];
        let mut sets = Vec::new();
        for (&interval, words) in
            intervals.list.iter().zip(rest.chunks(RiskSum::WORDS * sums_per_interval(terms)))
        {
            let (tied, changes) = words.split_at(words.len() - at_risk.len());
            for (word, change) in at_risk.iter_mut().zip(changes) {
                *word = word.wrapping_add(*change);
            }
            let (mut set, tied) = (RiskSet::new(terms, 0.0), values(tied));
            (set.events, set.event_weight) = (events.min(tied[0] as usize), tied[1] / tied[0]);
            (set.at_risk.values, set.tied.values) = (values(&at_risk), tied[2..].to_vec());
            events -= set.events;
            sets.push((intervals.times(interval)[1], set));
        }
        let overflowed = sum[0] != 0 || sets.iter().any(|(_, set)| set.at_risk.values[0] < MIN_WEIGHT);
        let totals = values(totals);
        Self { overflowed, event_predictors: totals[0], event_terms: totals[1..].to_vec(), sets }
    }

    pub(super) fn evaluate(&self) -> Evaluation {
        let (mut log_likelihood, mut score) = (self.event_predictors, self.event_terms.clone());
        let mut information: Vec<Vec<f64>> = (1..=score.len()).map(|length| vec![0.0; length]).collect();
        for (_, set) in &self.sets {
            set.for_each_event(|_, total, moments| {
                log_likelihood -= set.event_weight * libm::log(total);
                for (i, row) in information.iter_mut().enumerate() {
                    score[i] -= set.event_weight * moments.means()[i];
                    for (j, value) in row.iter_mut().enumerate() {
                        *value += set.event_weight * moments.covariance(i, j);
                    }
                }
            });
        }
        let overflowed = self.overflowed || !log_likelihood.is_finite();
        Evaluation { overflowed, log_likelihood, pearson: 0.0, score, information }
    }

    pub(super) fn hazard_steps(&self) -> Vec<HazardStep> {
        self.sets.iter().map(|(time, set)| HazardStep::new(*time, set)).collect()
    }
}
