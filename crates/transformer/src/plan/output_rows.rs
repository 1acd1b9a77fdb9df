//! Finds the tokens that a language model's frozen output layer cannot distinguish.

use super::ModelPlan;
use crate::Result;
use algorithms::local::norm;

/// Rows count as equal below this distance, relative to the mean length of a row. For two rows of that length, it is a
/// cosine of about 0.999.
const MIN_RELATIVE_DISTANCE: f64 = 0.045;
/// The approximate number of values that are read at a time.
const PIECE_VALUES: usize = 1 << 22;

pub(super) fn twins_of(plan: &ModelPlan, token: u32) -> Result<Vec<u32>> {
    let Some(output) = plan.modules.head.last().map(|layer| &layer.linear) else { return Ok(Vec::new()) };
    let (weight, width, token) = (output.weight(), output.inputs, token as usize);
    if token >= output.outputs {
        return Ok(Vec::new());
    }
    let own = plan.checkpoint.read_range(&weight, token * width..(token + 1) * width)?;
    let opposite: Vec<f32> = own.iter().map(|value| -value).collect();
    let (mut distances, mut total_length) = (Vec::with_capacity(output.outputs), 0.0);
    let step = PIECE_VALUES.next_multiple_of(width);
    for start in (0..weight.elements()).step_by(step) {
        let piece = plan.checkpoint.read_range(&weight, start..weight.elements().min(start + step))?;
        for row in piece.chunks_exact(width) {
            total_length += norm(row);
            distances.push(norm(&kernels::transformer::add(row, &opposite)));
        }
    }
    let limit = MIN_RELATIVE_DISTANCE * total_length / output.outputs as f64;
    Ok((0..)
        .zip(distances)
        .filter(|(other, distance)| *other as usize != token && *distance < limit)
        .map(|(other, _)| other)
        .collect())
}
