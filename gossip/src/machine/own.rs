//! Algorithms whose driver computes what peers exchange: formulas that a researcher has written. The machine mixes any
//! number of vectors beside the model over one ledger, and keeps what the algorithm remembers in its own record.
//!
//! What is mixed beside the model begins anew when a peer joins or leaves, as tracked gradients do (see `method`): what
//! a peer that is gone had of it cannot be had back. So the driver is told whether the algorithm begins, and what it then
//! sends beside the model is added to what has already come from others.

use super::{Done, Vector};
use crate::kernel::{Scalar, add};
use serde::{Deserialize, Serialize};

/// Memory of an algorithm whose driver computes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OwnMemory<T> {
    /// Parameters of the model, d.
    pub(super) parameters: usize,
    /// Vectors that the algorithm keeps, one after the other; `None` before its first round, and when it begins anew.
    pub(super) kept: Option<Vector<T>>,
    /// Whether the training under way began before the algorithm had to begin anew.
    is_late: bool,
}

/// Vectors from which the driver computes a round.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnRequest<T> {
    /// The model and what was mixed beside it, one after the other.
    pub mixed: Vector<T>,
    /// Vectors that the algorithm kept, one after the other; `None`: it begins.
    pub kept: Option<Vector<T>>,
    /// Parameters of the model, d.
    pub parameters: usize,
}

impl<T: Scalar> OwnRequest<T> {
    /// The answer to the machine: the vectors to exchange, the model's first, and those to keep.
    pub fn answer(&self, mut sent: Vec<T>, kept: Vec<T>, step: f64) -> Done<T> {
        // What others have sent to one that begins stays.
        let known = if self.kept.is_some() { self.mixed.len() } else { self.parameters };
        sent.iter_mut().zip(&self.mixed[..known]).for_each(|(sent, mixed)| *sent = *sent - *mixed);
        Done { change: sent, step, gradient: Some(kept.into()), difference: None }
    }
}

impl<T: Scalar> OwnMemory<T> {
    /// The memory of an algorithm before its first round.
    pub(super) fn new(parameters: usize) -> Self {
        Self { parameters, kept: None, is_late: false }
    }

    /// Takes what the driver has computed into the memory and into `x`.
    pub(super) fn absorb(&mut self, x: &mut Vector<T>, done: Done<T>) {
        let known = if self.is_late { self.parameters } else { done.change.len() };
        self.kept = done.gradient.filter(|_| !self.is_late);
        self.is_late = false;
        add(&mut x.edit()[..known], &done.change[..known]);
    }

    /// Lets the algorithm begin anew; `is_training`: a round of it is under way.
    pub(super) fn restart(&mut self, is_training: bool) {
        // A round that began an algorithm is right in any epoch.
        self.is_late |= is_training && self.kept.is_some();
        self.kept = None;
    }
}
