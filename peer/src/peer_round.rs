//! Converts the mixing state machine's training request into a local run, and the result back.
//!
//! Real peers and simulations share this code.

use algorithms::{
    Vector,
    local::{LocalPlan, LocalUpdateRule, Probe},
    seed,
};
use gossip::{
    machine::{Payload, TrainRequest, TrainResult},
    rule::LocalStepConfig,
};
use spec::RunSpec;
use std::{fmt::Display, sync::Arc};
use training::{TrainError, TrainJob};

/// Inputs of a peer's local run.
#[derive(Debug, Clone, Copy)]
pub struct PeerRound<'a> {
    /// Run specification.
    pub spec: &'a Arc<RunSpec>,
    /// The algorithm's local training settings.
    pub local: &'a LocalStepConfig,
    /// The training round.
    pub round: u64,
    /// Final weights of the last local run, for relaxed initialisation.
    pub last_end: Option<&'a [f32]>,
}

impl PeerRound<'_> {
    /// Builds the job that trains from `model`. `shift` is added to each gradient and has the model's length.
    pub fn job(&self, model: &Vector, shift: Option<Vector>) -> TrainJob {
        let Self { spec, local, round, last_end } = *self;
        let last = last_end.filter(|last| local.relax != 0.0 && last.len() == model.len());
        let relaxed = |last: &[f32]| {
            let beta = local.relax as f32;
            Arc::new(model.iter().zip(last).map(|(z, last)| beta * (z - last)).collect())
        };
        let plan = LocalPlan { offset: last.map(relaxed), shift, ..plan(local) };
        TrainJob {
            lr: spec.lr(round),
            spec: Arc::clone(spec),
            round,
            model: Arc::clone(model),
            plan: spec.with_optimizer(plan),
            buffers: None,
            private: None,
        }
    }
}

/// Builds the state machine's result from the `change` to `model`, made in `steps` steps of size `step`.
///
/// If the run exchanges differences, `pack` compresses the difference from the public copy, which is relative
/// to `origin`.
///
/// # Errors
/// Fails if `pack` fails.
pub fn answer<E: Display>(
    request: TrainRequest<f32>,
    model: &[f32],
    change: Vec<f32>,
    step: f64,
    steps: u64,
    origin: &[f32],
    pack: impl FnOnce(Vec<f32>) -> Result<Payload<f32>, E>,
) -> Result<TrainResult<f32>, TrainError> {
    let difference = request.difference(model, &change, origin).map(pack).transpose();
    let difference = difference.map_err(|why| TrainError::Training(format!("compression: {why}")))?;
    Ok(request.answer(change, step, steps, difference))
}

/// Derives the compression seed for a round from the peer's seed `draw`.
pub fn difference_seed(draw: u64, round: u64) -> u64 {
    seed::derive(draw, "difference", &[round])
}

/// Converts a decentralised algorithm's local settings into a `LocalPlan`.
fn plan(local: &LocalStepConfig) -> LocalPlan {
    LocalPlan {
        prox: local.prox as f32,
        probe: Probe::ascent(local.rho as f32),
        update: match local.momentum as f32 {
            0.0 => LocalUpdateRule::Sgd,
            momentum => LocalUpdateRule::HeavyBall { momentum },
        },
        ..LocalPlan::default()
    }
}
