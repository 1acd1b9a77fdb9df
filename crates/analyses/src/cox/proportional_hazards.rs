//! The score test for adding the product of each term with a function of time, as in R's `cox.zph`.
//!
//! Grambsch and Therneau, "Proportional hazards tests and diagnostics based on weighted residuals", Biometrika 1994.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{
    follow_up::{Observation, ScoredRows},
    intervals::slot,
    method::TimeTransform,
    pooled_risk_sets::PooledRiskSets,
    risk_set::{RiskSet, for_each_risk_set},
};
use crate::{
    cholesky::Cholesky,
    disclosure::is_small,
    distributions::chi_squared_tail,
    exact_sum::{NarrowSum, SumReader},
    regression::{Fit, Scale},
    report::{Cell, Table},
    time_grid::Grid,
};

/// The function of time. The test does not depend on its origin or unit, which only keep the sums in range.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct TimeFunction {
    pub(super) scale: Scale,
    /// For the transform `km`: each slot with events, and the pooled survival just before it.
    pub(super) survival: Option<(Grid, Vec<(usize, f64)>)>,
}

impl TimeFunction {
    pub(super) fn apply(&self, transform: TimeTransform, time: f64) -> f64 {
        match (transform, &self.survival) {
            (TimeTransform::Km, Some((grid, steps))) => {
                let slot = slot(*grid, time);
                steps.get(steps.partition_point(|step| step.0 < slot)).map_or(0.0, |step| 1.0 - step.1)
            }
            (TimeTransform::Log, _) => libm::log(time / self.scale.centre),
            _ => self.scale.apply(time),
        }
    }
}

/// Returns, for each slot, the events of coarsened rows and the change in the number at risk.
pub(super) fn life_table(grid: Grid, observations: &[Observation]) -> Vec<i64> {
    let mut answer = vec![0; life_table_words(grid.intervals())];
    let next_slot = |time: f64| if time.is_finite() { slot(grid, time) + 1 } else { 0 };
    for row in observations {
        answer[2 * slot(grid, row.time)] += i64::from(row.is_event);
        answer[2 * next_slot(row.entry) + 1] += 1;
        answer[2 * next_slot(row.time) + 1] -= 1;
    }
    answer
}

pub(super) fn life_table_words(intervals: usize) -> usize {
    2 * (intervals + 2)
}

/// Computes [`TimeFunction::survival`] from the sum of all [`life_table`]s.
pub(super) fn survival_steps(sum: &[i64]) -> Vec<(usize, f64)> {
    let (mut survival, mut at_risk, mut steps) = (1.0, 0.0, Vec::new());
    for (slot, counts) in sum.chunks(2).enumerate() {
        at_risk += counts[1] as f64;
        if counts[0] > 0 {
            steps.push((slot, survival));
            survival *= 1.0 - counts[0] as f64 / at_risk;
        }
    }
    steps
}

/// The score of the added terms, and then each element of the information weighted by 1, g(t) and g(t)².
#[derive(Debug)]
pub(super) struct TestSums {
    values: Vec<f64>,
    terms: usize,
}

impl TestSums {
    fn new(terms: usize) -> Self {
        Self { values: vec![0.0; Self::position(terms, terms, 0)], terms }
    }

    fn position(terms: usize, i: usize, j: usize) -> usize {
        terms + 3 * (i * (i + 1) / 2 + j)
    }

    pub(super) fn words(terms: usize) -> usize {
        1 + NarrowSum::WORDS * Self::position(terms, terms, 0)
    }

    /// Adds the information of an event time, and subtracts the expected terms of its events.
    fn add_risk_set(&mut self, set: &RiskSet, g: f64) {
        set.for_each_event(|_, _, moments| {
            for i in 0..self.terms {
                self.values[i] -= g * set.event_weight * moments.means()[i];
                for j in 0..=i {
                    let sums = &mut self.values[Self::position(self.terms, i, j)..];
                    for (sum, power) in sums.iter_mut().zip([1.0, g, g * g]) {
                        *sum += power * set.event_weight * moments.covariance(i, j);
                    }
                }
            }
        });
    }

    /// Returns the answer of a site whose risk sets are its own.
    pub(super) fn answer(rows: &ScoredRows, function: &dyn Fn(f64) -> f64) -> Vec<i64> {
        let (mut test, mut z) = (Self::new(rows.terms()), vec![0.0; rows.terms()]);
        for stratum in rows.strata() {
            for_each_risk_set(rows, stratum, &mut |set, events| {
                let g = function(events[0].time);
                test.add_risk_set(set, g);
                for event in events {
                    rows.predictor(event, &mut z);
                    for (score, value) in test.values.iter_mut().zip(&z) {
                        *score += g * event.weight * value;
                    }
                }
            });
        }
        let mut sums = vec![NarrowSum::ZERO; test.values.len()];
        let fits = sums.iter_mut().zip(test.values).all(|(sum, value)| sum.add(value));
        super::write_sums(&sums, fits)
    }

    /// Returns `None` if a site's sums were not finite.
    pub(super) fn read(reader: &mut SumReader, terms: usize) -> Option<Self> {
        let (fits, mut test) = (reader.count() == 0, Self::new(terms));
        test.values.fill_with(|| reader.narrow());
        fits.then_some(test)
    }

    pub(super) fn from_pooled(pooled: &PooledRiskSets, function: &dyn Fn(f64) -> f64) -> Option<Self> {
        let mut test = Self::new(pooled.event_terms.len());
        test.values[..test.terms].copy_from_slice(&pooled.event_terms);
        for (time, set) in &pooled.sets {
            test.add_risk_set(set, function(*time));
        }
        (!pooled.overflowed).then_some(test)
    }

    /// Returns the statistic for some coefficients, or `None` if their change over time cannot be estimated.
    fn statistic(&self, tested: Range<usize>) -> Option<f64> {
        // Each column of the extended model is a term and a power of g(t).
        let columns: Vec<(usize, usize)> =
            (0..self.terms).map(|term| (term, 0)).chain(tested.map(|term| (term, 1))).collect();
        let row = |(index, &(i, first)): (usize, &(usize, usize))| {
            let element = |&(j, second): &(usize, usize)| {
                self.values[Self::position(self.terms, i.max(j), i.min(j)) + first + second]
            };
            columns[..=index].iter().map(element).collect()
        };
        let information: Vec<Vec<f64>> = columns.iter().enumerate().map(row).collect();
        let score: Vec<f64> = columns.iter().map(|&(term, power)| power as f64 * self.values[term]).collect();
        Some(Cholesky::new(&information, 1e-12).ok()?.inverse_form(&score))
    }

    pub(super) fn table(&self, fit: &Fit, transform: TimeTransform) -> Table {
        let title = format!("Test of proportional hazards, against {}", transform.description());
        let mut table = Table::new(
            "proportional_hazards",
            &title,
            &["term", "chi_squared", "degrees_of_freedom", "p_value"],
        );
        let effects = fit.design.effects.iter().map(|effect| (effect.name.as_str(), effect.terms.clone()));
        for (name, terms) in effects.chain([("(global)", 0..self.terms)]) {
            let [statistic, p] = match self.statistic(terms.clone()) {
                _ if fit.totals.term_rows[terms.clone()]
                    .iter()
                    .any(|&rows| is_small(rows, fit.min_count)) =>
                {
                    [Cell::Hidden, Cell::Hidden]
                }
                Some(statistic) => [statistic, chi_squared_tail(statistic, terms.len())].map(Cell::from),
                None => [Cell::Empty, Cell::Empty],
            };
            table.rows.push(vec![name.into(), statistic, Cell::Count(terms.len() as u64), p]);
        }
        table
    }
}
