//! Sums over the rows that are at risk at an event time, and Efron's correction for tied events.
//!
//! Efron, "The efficiency of Cox's likelihood function for censored data", JASA 1977.

use super::follow_up::{Observation, ScoredRows};

/// Running sums are recomputed when they have fallen to this share of their peak, because subtraction loses digits.
const MIN_REMAINING_SHARE: f64 = 1e-3;

/// Weighted sums of 1, z and the lower triangle of zzᵀ over a set of rows.
#[derive(Debug, Clone)]
pub(super) struct Moments {
    pub(super) values: Vec<f64>,
    terms: usize,
}

impl Moments {
    pub(super) fn length(terms: usize) -> usize {
        1 + terms + terms * (terms + 1) / 2
    }

    pub(super) fn new(terms: usize) -> Self {
        Self { values: vec![0.0; Self::length(terms)], terms }
    }

    pub(super) fn add(&mut self, z: &[f64], weight: f64) {
        self.values[0] += weight;
        let mut next = 1 + z.len();
        for (i, value) in z.iter().enumerate() {
            self.values[1 + i] += weight * value;
            for other in &z[..=i] {
                self.values[next] += weight * value * other;
                next += 1;
            }
        }
    }

    fn scale(&mut self, factor: f64) {
        for value in &mut self.values {
            *value *= factor;
        }
    }

    /// The weights must add up to 1.
    pub(super) fn means(&self) -> &[f64] {
        &self.values[1..=self.terms]
    }

    /// The weights must add up to 1, and `j` must not exceed `i`.
    pub(super) fn covariance(&self, i: usize, j: usize) -> f64 {
        self.values[1 + self.terms + i * (i + 1) / 2 + j] - self.values[1 + i] * self.values[1 + j]
    }
}

/// The rows that are at risk at one event time. A row's weight is its case weight times exp(predictor − `shift`).
#[derive(Debug)]
pub(super) struct RiskSet {
    pub(super) at_risk: Moments,
    /// The rows that have their event at this time. Breslow's method leaves this empty.
    pub(super) tied: Moments,
    pub(super) shift: f64,
    pub(super) events: usize,
    /// The mean case weight of the events.
    pub(super) event_weight: f64,
}

impl RiskSet {
    pub(super) fn new(terms: usize, shift: f64) -> Self {
        Self { at_risk: Moments::new(terms), tied: Moments::new(terms), shift, events: 0, event_weight: 0.0 }
    }

    /// Calls `visit` for each tied event with its rank, the total weight at risk and the normalised moments.
    pub(super) fn for_each_event(&self, mut visit: impl FnMut(usize, f64, &Moments)) {
        let mut moments = self.at_risk.clone();
        for rank in 0..self.events {
            let removed = rank as f64 / self.events as f64;
            for (value, (all, tied)) in
                moments.values.iter_mut().zip(self.at_risk.values.iter().zip(&self.tied.values))
            {
                *value = all - removed * tied;
            }
            let total = moments.values[0];
            moments.scale(1.0 / total);
            visit(rank, total, &moments);
        }
    }

    /// Adds a row, writes its terms to `z` and returns its weight. The shift follows the largest predictor, so that
    /// weights cannot overflow.
    fn insert(&mut self, rows: &ScoredRows, row: &Observation, z: &mut [f64]) -> f64 {
        let predictor = rows.predictor(row, z);
        if predictor > self.shift {
            self.at_risk.scale(libm::exp(self.shift - predictor));
            self.tied.scale(libm::exp(self.shift - predictor));
            self.shift = predictor;
        }
        let weight = row.weight * libm::exp(predictor - self.shift);
        self.at_risk.add(z, weight);
        weight
    }
}

/// Calls `visit` with the risk set and the events of each event time in one stratum of a site, latest first.
pub(super) fn for_each_risk_set(
    rows: &ScoredRows,
    stratum: &[Observation],
    visit: &mut dyn FnMut(&RiskSet, &[Observation]),
) {
    let mut z = vec![0.0; rows.terms()];
    let mut set = RiskSet::new(z.len(), f64::NEG_INFINITY);
    let mut delayed: Vec<&Observation> = stratum.iter().filter(|row| row.entry.is_finite()).collect();
    delayed.sort_by(|a, b| a.entry.total_cmp(&b.entry));
    let (mut inserted, mut peak): (Vec<&Observation>, f64) = (Vec::new(), 0.0);
    for same_time in stratum.chunk_by(|a, b| a.time == b.time) {
        let time = same_time[0].time;
        while let Some(row) = delayed.pop_if(|row| row.entry >= time) {
            peak = peak.max(set.at_risk.values[0]);
            let weight = row.weight * libm::exp(rows.predictor(row, &mut z) - set.shift);
            set.at_risk.add(&z, -weight);
        }
        if set.at_risk.values[0] < MIN_REMAINING_SHARE * peak {
            (set, peak) = (RiskSet::new(z.len(), f64::NEG_INFINITY), 0.0);
            inserted.retain(|row| row.entry < time);
            for row in &inserted {
                set.insert(rows, row, &mut z);
            }
        }
        set.tied.values.fill(0.0);
        for row in same_time {
            let weight = set.insert(rows, row, &mut z);
            if row.is_event && rows.corrects_ties {
                set.tied.add(&z, weight);
            }
        }
        inserted.extend(same_time);
        let events = &same_time[same_time.partition_point(|row| !row.is_event)..];
        if !events.is_empty() {
            set.events = events.len();
            set.event_weight = events.iter().map(|row| row.weight).sum::<f64>() / events.len() as f64;
            visit(&set, events);
        }
    }
}
