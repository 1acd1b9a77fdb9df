//! Support for custom algorithms, where the driver evaluates user-written formulas to compute what peers
//! exchange. The machine mixes any number of auxiliary vectors with the model over one ledger, and stores the
//! algorithm's state in its own record.
//!
//! Like tracked gradients (see `method`), auxiliary vectors are reset when a peer joins or leaves, because an
//! evicted peer's part cannot be recovered. The driver is told when the algorithm restarts. The auxiliary
//! vectors that it then produces are added to those already received from other peers.

use super::{CowVector, TrainResult};
use crate::kernel::{Scalar, add};
use serde::{Deserialize, Serialize};

/// The stored state of a custom algorithm.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct CustomState<T> {
    /// Number of model parameters, d.
    pub(super) parameters: usize,
    /// The algorithm's state vectors, concatenated. `None` before its first round and after a restart.
    pub(super) kept: Option<CowVector<T>>,
    /// Whether the training in progress began before the algorithm was restarted.
    is_late: bool,
}

/// The inputs from which the driver computes one round of a custom algorithm.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CustomRequest<T> {
    /// The model followed by the auxiliary vectors.
    pub mixed: CowVector<T>,
    /// The algorithm's state vectors, concatenated, or `None` in its first step.
    pub kept: Option<CowVector<T>>,
    /// Number of model parameters, d.
    pub parameters: usize,
}

impl<T: Scalar> CustomRequest<T> {
    /// Builds the training result from the vectors to exchange (`sent`, model first) and the state to keep.
    pub fn answer(&self, mut sent: Vec<T>, kept: Vec<T>, step: f64) -> TrainResult<T> {
        // In the first step, auxiliary values already received from peers are added to, not replaced.
        let known = if self.kept.is_some() { self.mixed.len() } else { self.parameters };
        sent.iter_mut().zip(&self.mixed[..known]).for_each(|(sent, mixed)| *sent = *sent - *mixed);
        TrainResult { change: sent, step, gradient: Some(kept.into()), difference: None }
    }
}

impl<T: Scalar> CustomState<T> {
    /// Creates the state before the algorithm's first round.
    pub(super) fn new(parameters: usize) -> Self {
        Self { parameters, kept: None, is_late: false }
    }

    /// Applies the driver's result to this state and to `x`.
    pub(super) fn absorb(&mut self, x: &mut CowVector<T>, done: TrainResult<T>) {
        let known = if self.is_late { self.parameters } else { done.change.len() };
        self.kept = done.gradient.filter(|_| !self.is_late);
        self.is_late = false;
        add(&mut x.edit()[..known], &done.change[..known]);
    }

    /// Restarts the algorithm. `is_training` tells whether a round's training is in progress.
    pub(super) fn restart(&mut self, is_training: bool) {
        // The result of an algorithm's first step is valid in any epoch.
        self.is_late |= is_training && self.kept.is_some();
        self.kept = None;
    }
}
