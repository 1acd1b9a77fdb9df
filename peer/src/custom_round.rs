//! A peer's round under a custom algorithm, whose formulas give the starting weights and the vectors to
//! exchange.
//!
//! Real peers and simulations share this code.

use algorithms::{
    Vector,
    custom::{PeerProgram, PeerVectors},
};
use gossip::machine::{CustomRequest, TrainResult};
use spec::RunSpec;
use std::sync::Arc;

/// Inputs of one round of a custom algorithm.
#[derive(Debug, Clone, Copy)]
pub struct CustomPeerRound<'a> {
    /// The custom algorithm's formulas.
    pub program: &'a PeerProgram,
    /// The request from the mixing state machine.
    pub request: &'a CustomRequest<f32>,
    /// Run specification, which sets the learning rates.
    pub spec: &'a RunSpec,
    /// Round number, starting at 0.
    pub round: u64,
}

impl CustomPeerRound<'_> {
    fn lr(&self) -> f64 {
        self.spec.lr(self.round).into()
    }

    fn vectors(&self) -> PeerVectors<'_, f32> {
        let CustomRequest { mixed, kept, parameters } = self.request;
        let lr_before = self.spec.lr(self.round.saturating_sub(1)).into();
        PeerVectors { mixed, kept: kept.as_deref(), length: *parameters, lr: self.lr(), lr_before }
    }

    /// Returns the initial weights of the local run.
    pub fn start(&self) -> Vector {
        Arc::new(self.program.start(&self.vectors()))
    }

    /// Builds the state machine's result from a local run that moved the weights from `start` to `end`.
    pub fn answer(&self, start: &[f32], end: Vec<f32>, steps: u32) -> TrainResult<f32> {
        let result = self.program.finish(&self.vectors(), start, end, steps);
        self.request.answer(result.sent, result.kept, self.lr())
    }
}
