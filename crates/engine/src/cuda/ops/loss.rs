//! Softmax cross-entropy on the GPU. Its gradient starts the backward pass.

use super::{
    super::{array::DeviceArray, stream_lane::args},
    THREADS,
};
use crate::tensor::{Result, Tensor};

/// GPU buffers that collect the loss and accuracy of each step.
#[derive(Debug, Clone)]
pub(in crate::cuda) struct StepMetrics {
    /// The summed loss of each step, as f64.
    pub(in crate::cuda) losses: DeviceArray,
    /// The number of correct predictions in each step, as u32.
    pub(in crate::cuda) hits: DeviceArray,
    /// Two u32 counters: the current step and the examples consumed so far.
    pub(in crate::cuda) state: DeviceArray,
}

/// Computes the cross-entropy of `logits`. If `tallies` is given, records the loss and correct predictions
/// for the current step. If `scale` is given, returns `scale` times the gradient of the summed loss.
pub(in crate::cuda) fn cross_entropy(
    logits: &Tensor,
    labels: &DeviceArray,
    tallies: Option<&StepMetrics>,
    scale: Option<f32>,
) -> Result<Option<Tensor>> {
    let from = logits.array()?;
    let lane = from.lane();
    let rows = labels.len();
    let classes = from.len() / rows.max(1);
    let slope = scale.map(|_| lane.scratch::<f32>(from.len())).transpose()?;
    let losses = lane.scratch::<f64>(rows)?;
    let hits = lane.scratch::<u32>(rows)?;
    let places = args![from, labels, slope.as_ref(), &losses, &hits, rows, classes, scale.unwrap_or(0.0)];
    lane.launch_grid("cross_entropy", rows.div_ceil(THREADS / 32), 1, places)?;
    if let Some(to) = tallies {
        lane.launch_grid("tally", 1, 1, args![&losses, &hits, &to.losses, &to.hits, &to.state, rows])?;
    }
    Ok(slope.map(|slope| Tensor::device(slope, logits.shape())))
}
