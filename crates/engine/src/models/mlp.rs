//! Fully connected network with ReLU.
//!
//! ```python
//! class Mlp(nn.Module):
//!     def __init__(self, inputs, hidden, classes):      # hidden = [200, 200]
//!         super().__init__()
//!         self.fc1 = nn.Linear(inputs, hidden[0])
//!         self.fc2 = nn.Linear(hidden[0], hidden[1])
//!         self.fc3 = nn.Linear(hidden[1], classes)      # one more than there are hidden layers
//!     def forward(self, x):
//!         x = F.relu(self.fc1(x.flatten(1)))
//!         x = F.relu(self.fc2(x))
//!         return self.fc3(x)
//! ```

use super::{BuildResult, Network, SHARD, flat, positive};
use crate::{
    layers::Linear,
    layout::{ParameterLayout, Params},
    shards::BatchShard,
    tensor::{Result, Tensor},
};
use data::DataInfo;

/// Maximum number of weights in a network that counts as small. For such a network, an extra shard costs
/// another pass over the weights and an extra thread gains little.
const FEW_WEIGHTS: usize = 256 * 1_024;
/// Maximum shard size for a network with at most [`FEW_WEIGHTS`] weights.
const LARGE_SHARD: usize = 64;

#[derive(Debug)]
struct Mlp {
    inputs: usize,
    shard: usize,
    hidden: Vec<Linear>,
    last: Linear,
}

pub(super) fn build(hidden: &[usize], info: &DataInfo, layout: &mut ParameterLayout) -> BuildResult {
    let (inputs, classes) = flat("mlp", info)?;
    let mut width = inputs;
    let mut layers = Vec::new();
    for (i, &next) in hidden.iter().enumerate() {
        positive("mlp", &[("the width of a hidden layer", next)])?;
        layers.push(Linear::new(layout, &format!("fc{}", i + 1), width, next));
        width = next;
    }
    let last = Linear::new(layout, &format!("fc{}", hidden.len() + 1), width, classes);
    let widths = [&[inputs], hidden, &[classes]].concat();
    let weights: usize = widths.windows(2).map(|pair| pair[0] * pair[1]).sum();
    let shard = if weights <= FEW_WEIGHTS { LARGE_SHARD } else { SHARD };
    Ok(Box::new(Mlp { inputs, shard, hidden: layers, last }))
}

impl Network for Mlp {
    fn forward(&self, params: &Params, shard: &BatchShard<'_>) -> Result<Tensor> {
        let mut x = shard.rows(self.inputs)?;
        for layer in &self.hidden {
            x = layer.forward_relu(params, &x)?;
        }
        self.last.forward(params, &x)
    }

    fn shard(&self) -> usize {
        self.shard
    }
}
