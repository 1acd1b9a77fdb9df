//! Predicts the consensus distance of a run that has not reached equilibrium. All nodes start from the same
//! model, so disagreement builds up over the graph's mixing time.
//!
//! The prediction starts from equal models and accumulates changes like those of recent rounds, once for each
//! elapsed round, scaled by the learning rate schedule.
//!
//! The estimate of the persistent part of the changes is clamped at zero. On a sharp loss each step partly
//! undoes the previous one, so a few rounds can give a negative estimate, which the accumulation would
//! amplify quadratically.

use super::ChangeStatistics;
use crate::{MixingSchedule, analysis::dense::DenseMatrix, sketch::change_statistics};
use std::collections::VecDeque;

/// Number of recent rounds whose changes are kept.
pub const KEPT: usize = 16;

/// For all rounds so far, sums of the mixing that has been applied since each round.
#[derive(Debug, Clone)]
struct MixingHistory {
    identity: DenseMatrix,
    /// `drift` is `Σ_s η_s M_s` and `noise` is `Σ_s η_s² M_s M_sᵀ`. `M_s` is the product of the mixing
    /// matrices since round s with the mean removed, and `η_s` is that round's learning rate.
    drift: DenseMatrix,
    noise: DenseMatrix,
    rounds: u64,
    even: bool,
}

impl MixingHistory {
    fn new(nodes: usize) -> Self {
        let share = vec![1.0 / nodes.max(1) as f64; nodes];
        let identity = DenseMatrix::identity(nodes).minus_limit(&share);
        let drift = DenseMatrix::zeros(nodes);
        let noise = DenseMatrix::zeros(nodes);
        Self { identity, drift, noise, rounds: 0, even: true }
    }

    fn advance(&mut self, schedule: &MixingSchedule, repeats: u64, rate: f64) {
        let steps = self.rounds * repeats..(self.rounds + 1) * repeats;
        let step = |m: DenseMatrix| steps.clone().fold(m, |m, at| m.mixed(&schedule.mixing(at)));
        let even = |at| schedule.mixing(at).row_sums().iter().all(|sum| (sum - 1.0).abs() < 1e-9);
        self.even &= steps.clone().all(even);
        let plus = |to: &mut DenseMatrix, factor: f64| {
            let mut added = self.identity.clone();
            added.scale(factor);
            std::mem::replace(to, DenseMatrix::zeros(0)).plus(&added)
        };
        self.drift = step(plus(&mut self.drift, rate));
        let half = step(plus(&mut self.noise, rate * rate));
        self.noise = step(half.transposed());
        self.rounds += 1;
    }

    /// Returns the number of rounds over which changes in a constant direction accumulate. If one eigenvalue
    /// λ dominates, it is `(1 + λ)/(1 − λ)`.
    fn memory(&self) -> f64 {
        let sum = self.drift.norm().powi(2);
        let each = self.noise.trace();
        if each > 1e-12 * sum { sum / each } else { 1.0 }
    }

    fn distance(&self, pilot: &ChangeStatistics) -> Option<f64> {
        let n = self.identity.n;
        if !self.even || n == 0 || pilot.gram.len() != n || pilot.gram.iter().any(|row| row.len() != n) {
            return None;
        }
        let gram = DenseMatrix { n, data: pilot.gram.concat() };
        // The persistent part of the changes is estimated from a few rounds. It can come out negative when
        // each round partly undoes the previous one, as on a sharp loss.
        let drift = self.drift.times(&gram).times(&self.drift.transposed()).trace().max(0.0);
        Some((drift + pilot.noise * self.noise.trace()) / n as f64).filter(|distance| distance.is_finite())
    }
}

/// Predicts the consensus distance during a run from the changes of recent rounds.
///
/// It assumes that the nodes started from one model and that changes are proportional to the learning rate.
/// The look-back window is the number of rounds over which changes accumulate on this graph.
#[derive(Debug, Clone)]
pub struct ConsensusForecast {
    schedule: MixingSchedule,
    repeats: u64,
    course: MixingHistory,
    /// Sketches of recent changes divided by the learning rate, indexed by round and then by node.
    changes: VecDeque<Vec<Vec<f32>>>,
}

impl ConsensusForecast {
    /// Creates a forecast for a schedule with `repeats` mixing steps per round.
    pub fn new(schedule: MixingSchedule, repeats: u64) -> Self {
        let course = MixingHistory::new(schedule.nodes());
        Self { schedule, repeats: repeats.max(1), course, changes: VecDeque::new() }
    }

    /// Returns the number of nodes, `n`.
    pub fn nodes(&self) -> usize {
        self.schedule.nodes()
    }

    /// Returns the expected `(1/n) Σ‖x_i − x̄‖²` after `round`. Call it with increasing rounds.
    ///
    /// `changes` holds a sketch of each node's change in that round, if known. `rate` gives the learning rate
    /// of any round. Returns `None` without two consecutive rounds of known changes, or if the matrices are
    /// not doubly stochastic.
    pub fn after(
        &mut self,
        round: u64,
        changes: Option<Vec<Vec<f32>>>,
        rate: impl Fn(u64) -> f64,
    ) -> Option<f64> {
        let missed = round > self.course.rounds;
        while self.course.rounds <= round {
            self.course.advance(&self.schedule, self.repeats, rate(self.course.rounds));
        }
        let scale = 1.0 / rate(round);
        let mut changes = changes.filter(|changes| changes.len() == self.nodes() && scale.is_finite());
        for change in changes.iter_mut().flatten().flatten() {
            *change = (f64::from(*change) * scale) as f32;
        }
        if missed || changes.is_none() {
            self.changes.clear();
        }
        self.changes.extend(changes);
        let window = (self.course.memory().round() as usize).clamp(2, KEPT);
        while self.changes.len() > KEPT {
            self.changes.pop_front();
        }
        let from = self.changes.len().saturating_sub(window);
        self.course.distance(&change_statistics(&self.changes.make_contiguous()[from..])?)
    }
}
