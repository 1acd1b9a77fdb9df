//! Computes the sum of clipped per-example gradients, for differentially private SGD (DP-SGD).
//!
//! Linear and convolutional layers can separate the examples of one batched pass (see `Tape::clipped`).
//! Networks with other layers fall back to one pass per example, which works for every model.
//!
//! An example's norm also shows whether its gradient is finite, because a finite sum of squares has only
//! finite terms.

use super::{
    BatchMetrics, EngineError, add,
    buffer::PooledBuffer,
    layout::{ParameterLayout, Params},
    models::Network,
    ops::loss::{Loss, LossTotals},
    shards::BatchShard,
    tape::{Gradients, Tape, clip_factor},
    tensor::Tensor,
};

/// Bound on the norm of one example's gradient.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum GradientClip {
    /// Clips the whole gradient to this L2 norm.
    Flat(f64),
    /// Clips each layer's gradient ([`crate::Model::layers`]) to this L2 norm.
    PerLayer(f64),
}

impl GradientClip {
    /// Returns the clipping norm.
    pub(super) fn norm(self) -> f64 {
        let (Self::Flat(norm) | Self::PerLayer(norm)) = self;
        norm
    }
}

impl From<f64> for GradientClip {
    fn from(norm: f64) -> Self {
        Self::Flat(norm)
    }
}

/// The statistics returned by [`crate::Model::clipped_gradient`].
#[derive(Debug, Clone, PartialEq)]
pub struct ClippingStats {
    /// The batch's loss and number of correct predictions.
    pub outcome: BatchMetrics,
    /// L2 norm of each example's gradient before clipping, in order.
    pub norms: Vec<f64>,
}

/// A shard's loss and accuracy totals, the sum of its clipped gradients, and the per-example norms.
type ShardGradient = (LossTotals, Gradients, Vec<f64>);

/// A network with its parameters and loss function.
#[derive(Clone, Copy)]
pub(super) struct TrainingContext<'a> {
    pub(super) network: &'a dyn Network,
    pub(super) loss: Loss,
    /// The class weights of the loss.
    pub(super) weights: &'a [f32],
    pub(super) params: &'a Params,
}

pub(super) fn shard_gradient(
    trained: TrainingContext<'_>,
    layout: &ParameterLayout,
    shard: BatchShard<'_>,
    clip: GradientClip,
) -> Result<ShardGradient, EngineError> {
    let (tally, tape, logits, slope) = forward(trained, shard)?;
    if let Some((grads, norms)) = tape.clipped(&logits, slope, shard.size, clip)? {
        return Ok((tally, grads, norms));
    }
    let mut tally = LossTotals::default();
    let mut sum = Gradients::default();
    let mut norms = Vec::new();
    for one in shard.examples() {
        let (loss, tape, logits, slope) = forward(trained, one)?;
        let grads = tape.gradients(&logits, slope)?;
        let norm = grads.square().sqrt();
        let parts = match clip {
            GradientClip::Flat(_) => vec![grads],
            GradientClip::PerLayer(_) => trained.params.by_layer(layout, grads),
        };
        for part in parts {
            let factor = clip_factor(part.square().sqrt(), clip.norm());
            sum.add_scaled(part, factor)?;
        }
        add(&mut tally, loss);
        norms.push(norm);
    }
    Ok((tally, sum, norms))
}

/// Runs and records a forward pass. Also returns the gradient of each example's own loss with respect to its
/// logits.
fn forward(
    TrainingContext { network, loss, weights, params }: TrainingContext<'_>,
    shard: BatchShard<'_>,
) -> Result<(LossTotals, Tape, Tensor, Tensor), EngineError> {
    let (logits, tape) = Tape::record(|| network.forward(params, &shard));
    let logits = logits?;
    let mut slope = PooledBuffer::uninitialised(logits.len());
    let scale = shard.size as f32 / shard.labels.len() as f32;
    let tally = loss.tally(logits.values(), shard.labels, weights, Some((&mut slope, scale)));
    let slope = Tensor::new(slope, logits.shape());
    Ok((tally, tape, logits, slope))
}
