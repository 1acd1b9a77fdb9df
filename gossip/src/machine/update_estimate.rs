//! Estimates the update of a round whose training a slow node skips.
//!
//! A node that contributed to one round in ten would have a tenth of its weight in the objective. Repeating its
//! last update Δ removes that bias, but diverges if the delay is long and the steps are large. The estimate at
//! the model z is therefore `Δ − c (z − z₀)`, where z₀ is the model that Δ was trained from. It equals Δ once
//! the model is at rest, whatever c is.
//!
//! The damping c is the secant slope `‖Δ − Δ'‖ / ‖z₀ − z₀'‖` of the last two trainings, capped at 1. Noise
//! raises it, which makes the estimate more cautious. The estimate reads no data, only earlier updates.

use crate::kernel::Scalar;
use std::sync::Arc;

/// A linear model of a node's update as a function of its starting point.
#[derive(Debug, Clone)]
pub(super) struct UpdateEstimate<T> {
    start: Arc<Vec<T>>,
    change: Vec<T>,
    /// `None` until two trainings are known.
    damping: Option<f64>,
    /// Number of rounds that were skipped during the last training.
    skipped: u64,
}

impl<T: Scalar> UpdateEstimate<T> {
    /// Creates the estimate after a training that moved the model `start` by `change`.
    pub(super) fn new(previous: Option<&Self>, start: Arc<Vec<T>>, change: Vec<T>, skipped: u64) -> Self {
        // `min` also replaces the NaN of 0/0.
        let slope = |old: &Self| (distance(&change, &old.change) / distance(&start, &old.start)).min(1.0);
        Self { damping: previous.map(slope), start, change, skipped }
    }

    /// Returns whether the estimate may replace the `skipped`-th round in a row. It expires after twice the
    /// length of the last training, so that a trainer that has stopped does not hold the model back.
    pub(super) fn covers(&self, skipped: u64) -> bool {
        skipped <= 2 * (self.skipped + 1)
    }

    /// Returns the part of the update that `model` has not made yet. It needs no damping, so it suits a first training.
    pub(super) fn remainder(&self, model: &[T]) -> Vec<T> {
        let terms = || model.iter().zip(&*self.start).zip(&self.change);
        let made: f64 =
            terms().map(|((now, start), change)| (now.wide() - start.wide()) * change.wide()).sum();
        let length: f64 = self.change.iter().map(|change| change.wide().powi(2)).sum();
        crate::kernel::scaled(
            if length > 0.0 { (1.0 - made / length).clamp(0.0, 1.0) } else { 1.0 },
            &self.change,
        )
    }

    /// Returns the estimated update for a node with this model and mass.
    pub(super) fn at(&self, model: &[T], mass: f64) -> Option<Vec<T>> {
        // An update moves the model by 1/mass times its size, so more damping would overshoot.
        let damping = T::of(self.damping?.min(mass));
        let moved = model.iter().zip(&*self.start).map(|(now, start)| *now - *start);
        Some(self.change.iter().zip(moved).map(|(change, moved)| *change - damping * moved).collect())
    }
}

fn distance<T: Scalar>(a: &[T], b: &[T]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a.wide() - b.wide()).map(|off| off * off).sum::<f64>().sqrt()
}
