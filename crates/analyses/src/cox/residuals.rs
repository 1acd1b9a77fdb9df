//! The steps of the baseline hazard, and the score residuals from which robust errors are computed.
//!
//! Lin and Wei, "The robust inference for the Cox proportional hazards model", JASA 1989.

use std::iter::once;

use serde::{Deserialize, Serialize};

use super::{
    follow_up::{Observation, ScoredRows},
    risk_set::RiskSet,
};

/// The baseline hazard at one event time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HazardStep {
    time: f64,
    /// The hazard, followed by its product with the mean of each term over the risk set.
    hazard: Vec<f64>,
    /// The part of `hazard` that does not apply to the tied events, which leave the risk set one by one.
    avoided: Vec<f64>,
    means: Vec<f64>,
}

impl HazardStep {
    pub(super) fn new(time: f64, set: &RiskSet) -> Self {
        let terms = set.at_risk.means().len();
        let mut step = Self {
            time,
            hazard: vec![0.0; 1 + terms],
            avoided: vec![0.0; 1 + terms],
            means: vec![0.0; terms],
        };
        set.for_each_event(|rank, total, moments| {
            let hazard = set.event_weight * libm::exp(-set.shift) / total;
            for (index, mean) in once(&1.0).chain(moments.means()).enumerate() {
                step.hazard[index] += hazard * mean;
                step.avoided[index] += hazard * mean * rank as f64 / set.events as f64;
            }
            for (average, mean) in step.means.iter_mut().zip(moments.means()) {
                *average += mean / set.events as f64;
            }
        });
        step
    }

    pub(super) fn has_terms(&self, terms: usize) -> bool {
        [self.hazard.len(), self.avoided.len(), 1 + self.means.len()] == [1 + terms; 3]
    }

    pub(super) fn hazard(&self) -> f64 {
        self.hazard[0]
    }
}

/// Calls `add` with each row of a stratum and its weighted score residuals. `steps` are in order of time.
pub(super) fn score_residuals(
    rows: &ScoredRows,
    stratum: &[Observation],
    steps: &[HazardStep],
    add: &mut dyn FnMut(usize, &[f64]),
) {
    let mut cumulative = vec![vec![0.0; 1 + rows.terms()]];
    for (index, step) in steps.iter().enumerate() {
        cumulative
            .push(cumulative[index].iter().zip(&step.hazard).map(|(sum, hazard)| sum + hazard).collect());
    }
    let mut z = vec![0.0; rows.terms()];
    for row in stratum {
        let risk = libm::exp(rows.predictor(row, &mut z));
        let [first, end] = [row.entry, row.time].map(|time| steps.partition_point(|step| step.time <= time));
        let event = steps[..end].last().filter(|_| row.is_event);
        let exposure = |index: usize| {
            let avoided = event.filter(|_| rows.corrects_ties).map_or(0.0, |step| step.avoided[index]);
            cumulative[end][index] - cumulative[first][index] - avoided
        };
        for (term, value) in z.iter_mut().enumerate() {
            let observed = event.map_or(0.0, |step| *value - step.means[term]);
            *value = row.weight * (observed - risk * (*value * exposure(0) - exposure(1 + term)));
        }
        add(row.row, &z);
    }
}
