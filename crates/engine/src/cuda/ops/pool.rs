//! Max pooling, global average pooling and flattening on the GPU.

use super::{
    super::{array::DeviceArray, stream_lane::args},
    bf16_scratch, gradient_of,
};
use crate::{
    ops::patches::SlidingWindow,
    tape::Operation,
    tensor::{Result, Tensor, bail},
};

#[derive(Debug)]
pub(crate) struct MaxPool {
    window: SlidingWindow,
    /// The position of the maximum within each window.
    chosen: Option<DeviceArray>,
}

impl MaxPool {
    pub(crate) fn new(window: SlidingWindow) -> Self {
        Self { window, chosen: None }
    }

    fn places(&self, height: usize, width: usize) -> Result<(usize, usize)> {
        match (self.window.places(height), self.window.places(width)) {
            (Some(rows), Some(columns)) => Ok((rows, columns)),
            _ => bail!("a {0}×{0} window does not fit an image of {height}×{width}", self.window.side),
        }
    }
}

impl Operation for MaxPool {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let (rows, columns) = self.places(height, width)?;
        let x = inputs[0].array()?;
        let n = batch * rows * columns * c;
        let y = x.lane().scratch::<f32>(n)?;
        let chosen = x.lane().scratch::<u8>(n)?;
        let SlidingWindow { side, stride, padding } = self.window;
        let sizes = args![x, &y, &chosen, n, height, width, rows, columns, side, stride, padding];
        x.lane().launch_elementwise("max_pool", n, sizes)?;
        self.chosen = Some(chosen);
        Ok(Tensor::device(y, &[batch, rows, columns, c]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let x = &inputs[0];
        let [_, height, width, _] = x.dims()?;
        let (rows, columns) = self.places(height, width)?;
        let Some(chosen) = &self.chosen else { bail!("max pool: backward called before forward") };
        let dx = gradient_of(x)?;
        let SlidingWindow { side, stride, padding } = self.window;
        let dy = gradient.array()?;
        let sizes = args![dy, chosen, &dx, dx.len(), height, width, rows, columns, side, stride, padding];
        dx.lane().launch_elementwise("max_pool_back", dx.len(), sizes)?;
        Ok(vec![Some(Tensor::device(dx, x.shape()))])
    }
}

#[derive(Debug)]
pub(crate) struct GlobalMean;

impl Operation for GlobalMean {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let x = inputs[0].array()?;
        let inner = height * width;
        let y = x.lane().scratch::<f32>(batch * c)?;
        x.lane().launch_elementwise(
            "global_mean",
            y.len(),
            args![x, &y, y.len(), c, batch, inner, 1.0 / inner as f32],
        )?;
        Ok(Tensor::device(y, &[batch, c]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let dx = gradient_of(&inputs[0])?;
        let inner = height * width;
        let sizes = args![gradient.array()?, &dx, dx.len(), c, batch, inner, 1.0 / inner as f32];
        dx.lane().launch_elementwise("global_mean_back", dx.len(), sizes)?;
        Ok(vec![Some(Tensor::device(dx, inputs[0].shape()))])
    }
}

/// Flattens to rows of `c · h · w`, channels first as PyTorch does.
#[derive(Debug)]
pub(crate) struct Flatten;

impl Operation for Flatten {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let x = inputs[0].array()?;
        let y = x.lane().scratch::<f32>(x.len())?;
        let narrow = bf16_scratch(x.lane(), x.len())?;
        let sizes = args![x, &y, narrow.as_ref(), y.len(), c, batch, height * width];
        x.lane().launch_elementwise("swap_outer", y.len(), sizes)?;
        Ok(Tensor::device(y.with_leaf(None, narrow), &[batch, height * width * c]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [batch, height, width, c] = inputs[0].dims()?;
        let dx = gradient_of(&inputs[0])?;
        let sizes = args![gradient.array()?, &dx, None, dx.len(), batch, c, height * width];
        dx.lane().launch_elementwise("swap_outer", dx.len(), sizes)?;
        Ok(vec![Some(Tensor::device(dx, inputs[0].shape()))])
    }
}
