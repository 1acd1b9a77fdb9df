//! Convolution on the GPU, as one matrix product of the filters with the im2col matrix of the whole batch.

use super::{
    super::{
        array::DeviceArray,
        matmul::{MatrixOperand, StridedBatch},
        placement::Precision,
        stream_lane::{KernelArg, StreamLane, args},
    },
    THREADS, finish, gradient_of, product_operand, relu_backward, sum_segments,
};
use crate::{
    ops::patches::{ConvGeometry, SlidingWindow},
    tape::Operation,
    tensor::{Result, Tensor, bail},
};
use std::sync::Arc;

/// Row alignment that tensor cores need, in elements.
const ALIGNED: usize = 8;
/// The gradient of a filter matrix with at most `SMALL` elements is computed as split partial sums. There are
/// at most `PARTS` of them, each with at least `DEPTH` terms.
const SMALL: usize = 16_384;
const PARTS: usize = 132;
const DEPTH: usize = 256;
/// Number of pooling windows per block in the backward pass.
const WINDOWS: usize = 512;

#[derive(Debug)]
pub(crate) struct Conv {
    window: SlidingWindow,
    relu: bool,
    /// The im2col matrix `[channels · side², batch · places]`, saved for the backward pass.
    windows: Option<DeviceArray>,
}

/// The dimensions of a batch's im2col matrix.
struct Im2colShape {
    /// Number of rows. `padded` includes the rows of zero padding.
    patch: usize,
    padded: usize,
    /// Number of columns: the output positions of the whole batch.
    places: usize,
}

impl Im2colShape {
    fn new(g: &ConvGeometry, precision: Precision) -> Self {
        let patch = g.patch();
        let places = g.batch * g.places();
        // Tensor cores are slow if the inner dimension is unaligned.
        let padded = if precision == Precision::F32 { patch } else { patch.next_multiple_of(ALIGNED) };
        Self { patch, padded, places }
    }
}

impl Conv {
    pub(crate) fn new(window: SlidingWindow, relu: bool) -> Self {
        Self { window, relu, windows: None }
    }

    /// Returns whether this is a 1×1 convolution whose im2col matrix is the input itself.
    fn is_product(&self) -> bool {
        let SlidingWindow { side, stride, padding } = self.window;
        side == 1 && stride == 1 && padding == 0
    }

    fn windows(&self, g: &ConvGeometry, x: &DeviceArray) -> Result<DeviceArray> {
        let lane = x.lane();
        let Im2colShape { patch, padded, places } = Im2colShape::new(g, lane.precision());
        if self.is_product() {
            return product_operand(x);
        }
        let (out, kernel) = match lane.precision() {
            Precision::Bf16 => (lane.scratch::<u16>(padded * places)?, "im2col_narrow"),
            _ => (lane.scratch::<f32>(padded * places)?, "im2col_wide"),
        };
        let step = if g.columns.is_multiple_of(4) { 4 } else { 1 };
        let blocks = (places / step).div_ceil(THREADS).clamp(1, 1_024);
        let arguments = [args![x, &out, g.channels].as_slice(), &sizes(g)].concat();
        lane.launch_grid(kernel, blocks, g.channels * g.window.side + padded - patch, &arguments)?;
        Ok(out)
    }

    /// Multiplies the filters by the im2col matrix, giving `[filters, batch · places]`. Saves that matrix for
    /// the backward pass.
    fn product(&mut self, g: &ConvGeometry, x: &Tensor, weight: &Tensor) -> Result<DeviceArray> {
        let windows = self.windows(g, x.array()?)?;
        let lane = windows.lane();
        let Im2colShape { patch, padded, places } = Im2colShape::new(g, lane.precision());
        let mut w = product_operand(weight.array()?)?;
        let depth = if self.is_product() { patch } else { padded };
        if depth > patch {
            w = widened(lane, &w, g.filters, patch, depth)?;
        }
        let y = lane.scratch::<f32>(g.filters * places)?;
        let left = MatrixOperand::rows(&w, depth);
        let right = MatrixOperand::rows(&windows, places);
        lane.product([g.filters, places, depth], left, right, MatrixOperand::rows(&y, places), false)?;
        self.windows = weight.tracked().then(|| windows.clone());
        Ok(y)
    }

    /// Computes the gradients of the input and the filters from `dy`, which is already in the product's
    /// precision.
    fn product_back(
        &self,
        g: &ConvGeometry,
        x: &Tensor,
        weight: &Tensor,
        dy: &DeviceArray,
    ) -> Result<[Option<Tensor>; 2]> {
        let Some(windows) = &self.windows else { bail!("convolution: backward called before forward") };
        let dw = gradient_of(weight)?;
        self.filters_back(g, dy, windows, &dw)?;
        let dw = Some(Tensor::device(dw, weight.shape()));
        if !x.tracked() {
            return Ok([None, dw]);
        }
        let w = product_operand(weight.array()?)?;
        Ok([Some(Tensor::device(self.collect(g, &w, dy, x)?, x.shape())), dw])
    }

    /// Computes the gradient of the filters. It is a small matrix of long sums, so the sums are split into
    /// parts.
    fn filters_back(
        &self,
        g: &ConvGeometry,
        dy: &DeviceArray,
        windows: &DeviceArray,
        dw: &DeviceArray,
    ) -> Result<()> {
        let lane = dy.lane();
        let Im2colShape { patch, padded, places } = Im2colShape::new(g, lane.precision());
        let left = MatrixOperand::rows(dy, places);
        let right = MatrixOperand::columns(windows, places);
        let width = if self.is_product() { patch } else { padded };
        let parts = parts_of(places, g.filters * width);
        if parts == 1 {
            return lane.product(
                [g.filters, patch, places],
                left,
                right,
                MatrixOperand::rows(dw, patch),
                false,
            );
        }
        let depth = places / parts;
        let size = g.filters * width;
        let partial = lane.scratch::<f32>(parts * size)?;
        let to = MatrixOperand::rows(&partial, width);
        let batch = StridedBatch { count: parts, apart: [depth, depth, size] };
        lane.products([g.filters, width, depth], left, right, to, false, batch)?;
        let sizes = args![&partial, dw, dw.len(), parts, patch, width, size];
        lane.launch_grid("sum_parts", dw.len().div_ceil(32), 1, sizes)
    }

    /// Computes the gradient of the input by col2im.
    fn collect(
        &self,
        g: &ConvGeometry,
        weight: &DeviceArray,
        dy: &DeviceArray,
        x: &Tensor,
    ) -> Result<DeviceArray> {
        let lane = dy.lane();
        let n = g.batch * g.places();
        let dx = gradient_of(x)?;
        let left = MatrixOperand::columns(weight, g.patch());
        let right = MatrixOperand::rows(dy, n);
        let product = |to: &DeviceArray| {
            lane.product([g.patch(), n, g.filters], left, right, MatrixOperand::rows(to, n), false)
        };
        if self.is_product() {
            product(&dx)?;
            return Ok(dx);
        }
        let narrow = lane.precision() == Precision::Bf16;
        let length = g.patch() * n;
        let windows = if narrow { lane.scratch::<u16>(length)? } else { lane.scratch::<f32>(length)? };
        product(&windows)?;
        let SlidingWindow { side, stride, padding } = g.window;
        let kernel = planes_kernel(side, narrow);
        let threads = g.height * g.columns / 4;
        // The specialised kernel also requires that the windows of a row span the whole input row.
        let fits = stride == 1 && g.columns.is_multiple_of(4) && (1..=THREADS).contains(&threads);
        if let (Some(kernel), true) = (kernel, fits && g.width < g.columns + side) {
            let planes = g.channels * g.batch;
            let own = THREADS / threads;
            let shape = args![g.batch, g.height, g.width, g.rows, g.columns, padding];
            let arguments = [args![&windows, &dx, planes, own].as_slice(), shape].concat();
            lane.launch_grid(kernel, planes.div_ceil(own), 1, &arguments)?;
            return Ok(dx);
        }
        let kernel = if narrow { "col2im_narrow" } else { "col2im_wide" };
        let places = args![&windows, &dx, dx.len()];
        lane.launch_elementwise(kernel, dx.len(), &[places.as_slice(), &sizes(g)].concat())?;
        Ok(dx)
    }
}

/// Returns the number of equal parts to split sums of `places` terms into, so that an output of `size`
/// elements fills the GPU. Returns 1 for a large output, which cuBLAS splits itself, or if no part count
/// divides `places`.
fn parts_of(places: usize, size: usize) -> usize {
    if size > SMALL {
        return 1;
    }
    let fits = |parts: &usize| places.is_multiple_of(parts * ALIGNED);
    (2..=PARTS.min(places / DEPTH)).rev().find(fits).unwrap_or(1)
}

/// Returns the specialised col2im kernel for 3×3 and 5×5 windows.
fn planes_kernel(side: usize, narrow: bool) -> Option<&'static str> {
    match (side, narrow) {
        (3, false) => Some("col2im_3_wide"),
        (3, true) => Some("col2im_3_narrow"),
        (5, false) => Some("col2im_5_wide"),
        (5, true) => Some("col2im_5_narrow"),
        _ => None,
    }
}

/// Pads rows of `width` elements with zeros to `stride` elements.
fn widened(
    lane: &Arc<StreamLane>,
    x: &DeviceArray,
    rows: usize,
    width: usize,
    stride: usize,
) -> Result<DeviceArray> {
    let n = rows * stride;
    let (out, kernel) = match x.size() {
        2 => (lane.scratch::<u16>(n)?, "pad_narrow"),
        _ => (lane.scratch::<f32>(n)?, "pad_wide"),
    };
    lane.launch_elementwise(kernel, n, args![x, &out, n, width, stride])?;
    Ok(out)
}

fn sizes(g: &ConvGeometry) -> [KernelArg; 8] {
    let SlidingWindow { side, stride, padding } = g.window;
    [g.batch, g.height, g.width, g.rows, g.columns, side, stride, padding].map(KernelArg::from)
}

impl Operation for Conv {
    fn forward(&mut self, operands: &[&Tensor]) -> Result<Tensor> {
        let x = operands[0];
        let weight = operands[1];
        let g = ConvGeometry::new(self.window, x, weight)?;
        let y = self.product(&g, x, weight)?;
        let inner = g.batch * g.places();
        finish(&y, operands.get(2).copied(), inner, g.filters, self.relu, None)?;
        Ok(Tensor::device(y, &[g.batch, g.rows, g.columns, g.filters]))
    }

    fn backward(
        &self,
        operands: &[Tensor],
        result: &Tensor,
        gradient: Tensor,
    ) -> Result<Vec<Option<Tensor>>> {
        let x = &operands[0];
        let weight = &operands[1];
        let g = ConvGeometry::new(self.window, x, weight)?;
        let rectified = if self.relu { Some(result.array()?) } else { None };
        let (wide, dy) = relu_backward(gradient.array()?, rectified)?;
        drop(gradient);
        let mut gradients = Vec::from(self.product_back(&g, x, weight, &dy)?);
        if let Some(bias) = operands.get(2) {
            let db = gradient_of(bias)?;
            sum_segments(dy.lane(), &wide, &db, g.filters, g.batch * g.places())?;
            gradients.push(Some(Tensor::device(db, bias.shape())));
        }
        Ok(gradients)
    }
}

/// Fused convolution, ReLU and max pooling with non-overlapping windows.
#[derive(Debug)]
pub(crate) struct PooledConv {
    conv: Conv,
    side: usize,
    /// The position of the maximum within each pooling window.
    chosen: Option<DeviceArray>,
}

impl PooledConv {
    /// Returns `None` if the pooling windows overlap, are padded or have a side of 16 or more.
    pub(crate) fn new(window: SlidingWindow, pool: SlidingWindow) -> Option<Self> {
        let apart = pool.side == pool.stride && pool.padding == 0 && pool.side < 16;
        apart.then(|| Self { conv: Conv::new(window, true), side: pool.side, chosen: None })
    }
}

impl Operation for PooledConv {
    fn forward(&mut self, operands: &[&Tensor]) -> Result<Tensor> {
        let x = operands[0];
        let weight = operands[1];
        let g = ConvGeometry::new(self.conv.window, x, weight)?;
        let side = self.side;
        let rows = g.rows / self.side;
        let columns = g.columns / self.side;
        if rows == 0 || columns == 0 {
            bail!("a {side}×{side} window does not fit an image of {}×{}", g.rows, g.columns);
        }
        let from = self.conv.product(&g, x, weight)?;
        let lane = from.lane();
        let n = g.filters * g.batch * rows * columns;
        let bias = operands.get(2).map(|bias| bias.array()).transpose()?;
        let y = lane.scratch::<f32>(n)?;
        let chosen = lane.scratch::<u8>(n)?;
        let sizes = args![&from, bias, &y, &chosen, n, g.batch, g.rows, g.columns, rows, columns, side];
        lane.launch_elementwise("relu_pool", n, sizes)?;
        self.chosen = Some(chosen);
        Ok(Tensor::device(y, &[g.batch, rows, columns, g.filters]))
    }

    fn backward(&self, operands: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let x = &operands[0];
        let weight = &operands[1];
        let g = ConvGeometry::new(self.conv.window, x, weight)?;
        let side = self.side;
        let rows = g.rows / self.side;
        let columns = g.columns / self.side;
        let Some(chosen) = &self.chosen else { bail!("max pool: backward called before forward") };
        let lane = chosen.lane();
        let n = g.filters * g.batch * g.places();
        let (dy, kernel) = match lane.precision() {
            Precision::Bf16 => (lane.scratch::<u16>(n)?, "relu_pool_back_narrow"),
            _ => (lane.scratch::<f32>(n)?, "relu_pool_back_wide"),
        };
        let windows = g.batch * g.rows.div_ceil(side) * g.columns.div_ceil(side);
        let parts = (windows / WINDOWS).clamp(1, 64);
        let partial = lane.scratch::<f32>(g.filters * parts)?;
        let from = gradient.array()?;
        let shape = [g.batch, g.rows, g.columns, rows, columns, side];
        let arguments = [args![from, chosen, &dy, &partial].as_slice(), &shape.map(KernelArg::from)].concat();
        lane.launch_grid(kernel, parts, g.filters, &arguments)?;
        drop(gradient);
        let mut gradients = Vec::from(self.conv.product_back(&g, x, weight, &dy)?);
        if let Some(bias) = operands.get(2) {
            let db = gradient_of(bias)?;
            sum_segments(lane, &partial, &db, g.filters, parts)?;
            gradients.push(Some(Tensor::device(db, bias.shape())));
        }
        Ok(gradients)
    }
}
