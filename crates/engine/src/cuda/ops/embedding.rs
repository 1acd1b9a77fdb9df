//! Embedding lookup on the GPU.

use super::{
    super::{array::DeviceArray, stream_lane::args},
    gradient_of, sum_columns,
};
use crate::{
    tape::Operation,
    tensor::{Result, Tensor},
};

#[derive(Debug, Clone)]
pub(crate) struct Embedding {
    rows: DeviceArray,
    length: usize,
}

impl Embedding {
    /// Creates a lookup of the token ids in `rows`, which form sequences of `length`.
    pub(crate) fn new(rows: DeviceArray, length: usize) -> Self {
        Self { rows, length }
    }
}

impl Operation for Embedding {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(self.clone()))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [_, width] = inputs[0].dims()?;
        let table = inputs[0].array()?;
        let y = table.lane().scratch::<f32>(self.rows.len() * width)?;
        table.lane().launch_elementwise(
            "embedding",
            y.len(),
            args![table, &self.rows, &y, y.len(), width],
        )?;
        Ok(Tensor::device(y, &[self.rows.len() / self.length, self.length, width]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [n, width] = inputs[0].dims()?;
        let d = gradient_of(&inputs[0])?;
        let count = self.rows.len();
        let lane = d.lane();
        let parts = (count / 64).clamp(1, 32);
        let dy = gradient.array()?;
        if parts == 1 {
            lane.launch_grid("embedding_back", n, 1, args![dy, &self.rows, &d, count, width])?;
        } else {
            let partial = lane.scratch::<f32>(parts * n * width)?;
            lane.launch_grid("embedding_back", n, parts, args![dy, &self.rows, &partial, count, width])?;
            sum_columns(lane, &partial, &d, parts, n * width)?;
        }
        Ok(vec![Some(Tensor::device(d, inputs[0].shape()))])
    }
}
