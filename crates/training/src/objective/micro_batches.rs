//! Gradient accumulation for custom models: splits each mini-batch into parts and sums their gradients.

use super::{MiniBatch, Objective, ObjectiveError};
use algorithms::axpy;

/// Mini-batches split into parts for gradient accumulation.
pub(super) struct MicroBatches {
    /// Example indices of each part, for all mini-batches in order.
    pub(super) examples: Vec<Vec<usize>>,
    /// Range of `examples` that belongs to each mini-batch.
    pub(super) of_batch: Vec<std::ops::Range<usize>>,
}

impl MicroBatches {
    pub(super) fn new(batches: &[Vec<usize>], accumulate: usize) -> Self {
        let mut examples = Vec::new();
        let mut of_batch = Vec::new();
        for batch in batches {
            let from = examples.len();
            let size = batch.len().div_ceil(accumulate.max(1)).max(1);
            examples.extend(batch.chunks(size).map(<[usize]>::to_vec));
            of_batch.push(from..examples.len());
        }
        Self { examples, of_batch }
    }
}

/// Writes the gradient of a mini-batch's mean loss to `gradient`, accumulating its parts in order. Returns
/// the loss.
pub(super) fn gradient_of_parts(
    objective: &mut impl Objective,
    parts: &MicroBatches,
    step: StepRequest,
    w: &[f32],
    gradient: &mut [f32],
) -> Result<f64, ObjectiveError> {
    let range = parts.of_batch[step.number].clone();
    if range.len() == 1 {
        return objective.gradient(w, MiniBatch { number: range.start, again: step.again }, gradient);
    }
    let total: usize = parts.examples[range.clone()].iter().map(Vec::len).sum();
    let mut loss = 0.0;
    let mut part = vec![0.0; gradient.len()];
    gradient.fill(0.0);
    for number in range {
        let share = parts.examples[number].len() as f64 / total as f64;
        loss += share * objective.gradient(w, MiniBatch { number, again: step.again }, &mut part)?;
        axpy(gradient, share as f32, &part);
    }
    Ok(loss)
}

/// Index of a step in its epoch, and whether this request repeats the step's batch.
#[derive(Clone, Copy)]
pub(super) struct StepRequest {
    pub(super) number: usize,
    pub(super) again: bool,
}
