//! Multinomial logistic regression.
//!
//! ```python
//! class Linear(nn.Module):
//!     def __init__(self, inputs, classes):
//!         super().__init__()
//!         self.fc = nn.Linear(inputs, classes)
//!     def forward(self, x):
//!         return self.fc(x.flatten(1))
//! ```

use super::{BuildResult, Network, flat};
use crate::{
    layers::Linear,
    layout::{ParameterLayout, Params},
    shards::BatchShard,
    tensor::{Result, Tensor},
};
use data::DataInfo;

#[derive(Debug)]
struct Regression {
    inputs: usize,
    fc: Linear,
}

pub(super) fn build(info: &DataInfo, layout: &mut ParameterLayout) -> BuildResult {
    let (inputs, classes) = flat("linear", info)?;
    Ok(Box::new(Regression { inputs, fc: Linear::new(layout, "fc", inputs, classes) }))
}

impl Network for Regression {
    fn forward(&self, params: &Params, shard: &BatchShard<'_>) -> Result<Tensor> {
        self.fc.forward(params, &shard.rows(self.inputs)?)
    }
}
