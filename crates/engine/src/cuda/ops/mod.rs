//! GPU implementations of the layer operations. Each replaces the CPU operation of the same name when its
//! operands are on a GPU.
//!
//! Tensors report the same shapes as on the CPU, but images are stored as [channels, batch, height, width]
//! (see `common.cuh`). Parameter gradients are written directly into the flat gradient vector. No operation
//! modifies an array that another may still hold.

pub(crate) mod attention;
pub(crate) mod conv;
pub(crate) mod elementwise;
pub(crate) mod embedding;
pub(crate) mod linear;
pub(crate) mod loss;
pub(crate) mod lstm;
pub(crate) mod norm;
pub(crate) mod pool;
pub(crate) mod prompt_border;

use super::{
    array::DeviceArray,
    placement::Precision,
    stream_lane::{StreamLane, THREADS, args},
};
use crate::tensor::{Result, Tensor};
use std::sync::Arc;

/// Returns the array for the gradient of `tensor`: its slice of the flat gradient if it is a parameter, or
/// else scratch memory.
fn gradient_of(tensor: &Tensor) -> Result<DeviceArray> {
    let array = tensor.array()?;
    match array.gradient() {
        Some(place) => Ok(place.clone()),
        None => array.lane().scratch::<f32>(array.len()),
    }
}

/// Returns `array` in the precision used for matrix products, converting it to bfloat16 if necessary.
fn product_operand(array: &DeviceArray) -> Result<DeviceArray> {
    let lane = array.lane();
    if lane.precision() != Precision::Bf16 {
        return Ok(array.clone());
    }
    if let Some(narrow) = array.bf16_copy() {
        return Ok(narrow.clone());
    }
    let narrow = lane.scratch::<u16>(array.len())?;
    lane.launch_elementwise("narrow_all", array.len(), args![array, &narrow, array.len()])?;
    Ok(narrow)
}

/// Backpropagates `gradient` through the ReLU whose output was `result`, if any. Returns it both in f32 and
/// in the product's precision.
fn relu_backward(gradient: &DeviceArray, result: Option<&DeviceArray>) -> Result<(DeviceArray, DeviceArray)> {
    let lane = gradient.lane();
    let n = gradient.len();
    let narrow = match lane.precision() {
        Precision::Bf16 => Some(lane.scratch::<u16>(n)?),
        _ => None,
    };
    let wide = if result.is_some() { Some(lane.scratch::<f32>(n)?) } else { None };
    if wide.is_some() || narrow.is_some() {
        let places = args![gradient, result, wide.as_ref(), narrow.as_ref(), n];
        lane.launch_elementwise("relu_back", n, places)?;
    }
    let wide = wide.unwrap_or_else(|| gradient.clone());
    let factor = narrow.unwrap_or_else(|| wide.clone());
    Ok((wide, factor))
}

/// Returns the number of threads for a sum of `length` elements: a power of two, at most one block.
fn lanes(length: usize) -> usize {
    length.div_ceil(4).next_power_of_two().clamp(1, THREADS)
}

/// Sums each of `segments` consecutive runs of `length` values into `out`.
fn sum_segments(
    lane: &Arc<StreamLane>,
    x: &DeviceArray,
    out: &DeviceArray,
    segments: usize,
    length: usize,
) -> Result<()> {
    let parts = (length / 2_048).clamp(1, 64);
    if parts == 1 {
        return segments_of(lane, x, out, segments, length, 1);
    }
    let partial = lane.scratch::<f32>(segments * parts)?;
    segments_of(lane, x, &partial, segments, length, parts)?;
    segments_of(lane, &partial, out, segments, parts, 1)
}

fn segments_of(
    lane: &Arc<StreamLane>,
    x: &DeviceArray,
    out: &DeviceArray,
    segments: usize,
    length: usize,
    parts: usize,
) -> Result<()> {
    let lanes = lanes(length / parts);
    let blocks = segments.div_ceil(THREADS / lanes);
    lane.launch_grid("sum_segments", blocks, parts, args![x, out, segments, length, lanes])
}

/// Returns the number of parts that a column sum over `rows` rows is split into.
fn parts(rows: usize) -> usize {
    (rows / 64).clamp(1, 64)
}

/// Sums each column of a `rows` × `width` matrix into `out`.
fn sum_columns(
    lane: &Arc<StreamLane>,
    x: &DeviceArray,
    out: &DeviceArray,
    rows: usize,
    width: usize,
) -> Result<()> {
    let parts = parts(rows);
    let columns = width.div_ceil(32);
    if parts == 1 {
        return lane.launch_grid("sum_columns", columns, 1, args![x, out, rows, width]);
    }
    let partial = lane.scratch::<f32>(parts * width)?;
    lane.launch_grid("sum_columns", columns, parts, args![x, &partial, rows, width])?;
    lane.launch_grid("sum_columns", columns, 1, args![&partial, out, parts, width])
}

/// Adds the bias to `y` in place, applies an optional ReLU and copies the result to `narrow`. Element i uses
/// bias `i / inner % width`. `y` must not be shared yet.
fn finish(
    y: &DeviceArray,
    bias: Option<&Tensor>,
    inner: usize,
    width: usize,
    relu: bool,
    narrow: Option<&DeviceArray>,
) -> Result<()> {
    let bias = bias.map(Tensor::array).transpose()?;
    if bias.is_none() && !relu && narrow.is_none() {
        return Ok(());
    }
    y.lane().launch_elementwise("bias_act", y.len(), args![y, y, narrow, bias, y.len(), inner, width, relu])
}

/// Allocates a bfloat16 copy of `n` values, if products use bfloat16.
fn bf16_scratch(lane: &Arc<StreamLane>, n: usize) -> Result<Option<DeviceArray>> {
    (lane.precision() == Precision::Bf16).then(|| lane.scratch::<u16>(n)).transpose()
}
