//! Gradients of single examples, clipped and summed: what differentially private SGD takes a step by.
//!
//! Linear and convolutional layers tell the examples of one pass apart (see `Tape::clipped`); for
//! networks with other layers each example gets a pass of its own, which is right for every model.
//!
//! Whether a record's gradient is finite is told by its norm: a finite sum of squares is one of finite
//! numbers.

use super::buffer::Buffer;
use super::layout::{Layout, Params};
use super::models::Network;
use super::ops::loss::{Loss, Tally};
use super::shards::Shard;
use super::tape::{Gradients, Tape, factor};
use super::tensor::Tensor;
use super::{EngineError, Outcome, add};

/// Bound on the norm of one example's gradient.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Clip {
    /// The whole gradient, by this norm.
    Flat(f64),
    /// Each layer's part ([`crate::Model::layers`]), by this norm.
    PerLayer(f64),
}

impl Clip {
    /// The norm.
    pub(super) fn norm(self) -> f64 {
        let (Self::Flat(norm) | Self::PerLayer(norm)) = self;
        norm
    }
}

impl From<f64> for Clip {
    fn from(norm: f64) -> Self {
        Self::Flat(norm)
    }
}

/// Measurements of [`crate::Model::clipped_gradient`].
#[derive(Debug, Clone, PartialEq)]
pub struct Clipped {
    /// Loss and hits of the batch.
    pub outcome: Outcome,
    /// L2 norm of each example's gradient before clipping, in order.
    pub norms: Vec<f64>,
}

/// Loss and hits of a shard, the sum of its clipped gradients, and their norms.
type ShardGradient = (Tally, Gradients, Vec<f64>);

/// A network with its weights and what it is trained by.
#[derive(Clone, Copy)]
pub(super) struct Trained<'a> {
    pub(super) network: &'a dyn Network,
    pub(super) loss: Loss,
    /// Weights of the classes.
    pub(super) weights: &'a [f32],
    pub(super) params: &'a Params,
}

pub(super) fn shard_gradient(
    trained: Trained<'_>,
    layout: &Layout,
    shard: Shard<'_>,
    clip: Clip,
) -> Result<ShardGradient, EngineError> {
    let (tally, tape, logits, slope) = forward(trained, shard)?;
    if let Some((grads, norms)) = tape.clipped(&logits, slope, shard.size, clip)? {
        return Ok((tally, grads, norms));
    }
    let mut tally = Tally::default();
    let mut sum = Gradients::default();
    let mut norms = Vec::new();
    for one in shard.examples() {
        let (loss, tape, logits, slope) = forward(trained, one)?;
        let grads = tape.gradients(&logits, slope)?;
        let norm = grads.square().sqrt();
        let parts = match clip {
            Clip::Flat(_) => vec![grads],
            Clip::PerLayer(_) => trained.params.by_layer(layout, grads),
        };
        for part in parts {
            let factor = factor(part.square().sqrt(), clip.norm());
            sum.add_scaled(part, factor)?;
        }
        add(&mut tally, loss);
        norms.push(norm);
    }
    Ok((tally, sum, norms))
}

/// A recorded pass and the gradient of its logits, each example's loss for itself.
fn forward(
    Trained { network, loss, weights, params }: Trained<'_>,
    shard: Shard<'_>,
) -> Result<(Tally, Tape, Tensor, Tensor), EngineError> {
    let (logits, tape) = Tape::record(|| network.forward(params, &shard));
    let logits = logits?;
    let mut slope = Buffer::any(logits.len());
    let scale = shard.size as f32 / shard.labels.len() as f32;
    let tally = loss.tally(logits.values(), shard.labels, weights, Some((&mut slope, scale)));
    let slope = Tensor::new(slope, logits.shape());
    Ok((tally, tape, logits, slope))
}
