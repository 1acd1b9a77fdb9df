//! Character-level LSTM that predicts the next character at each position (McMahan et al. 2017).
//!
//! ```python
//! class CharLstm(nn.Module):
//!     def __init__(self, vocabulary, embedding=8, hidden=256, layers=2):
//!         super().__init__()
//!         self.embedding = nn.Embedding(vocabulary, embedding)
//!         self.lstm = nn.LSTM(embedding, hidden, layers, batch_first=True)
//!         self.fc = nn.Linear(hidden, vocabulary)
//!     def forward(self, x):                               # [batch, time] of indices
//!         return self.fc(self.lstm(self.embedding(x))[0]) # [batch, time, vocabulary]
//! ```

use super::{BuildResult, Network, positive, text};
use crate::{
    layers::Linear,
    layout::{Initialiser, ParameterLayout, Params, TensorId},
    ops::{
        embedding::embedding,
        lstm::{GateProjection, lstm},
    },
    shards::BatchShard,
    tensor::{Result, Tensor},
};
use data::DataInfo;

#[derive(Debug)]
struct LstmLayer {
    weight_ih: TensorId,
    weight_hh: TensorId,
    bias_ih: TensorId,
    bias_hh: TensorId,
}

#[derive(Debug)]
struct CharLstm {
    sequence: usize,
    embedding: TensorId,
    layers: Vec<LstmLayer>,
    fc: Linear,
}

pub(super) fn build(
    [embedding, hidden, layers]: [usize; 3],
    info: &DataInfo,
    layout: &mut ParameterLayout,
) -> BuildResult {
    let (vocabulary, sequence) = text("char-lstm", info)?;
    positive("char-lstm", &[("embedding", embedding), ("hidden", hidden), ("layers", layers)])?;
    let table = layout.tensor("embedding.weight", &[vocabulary, embedding], Initialiser::Normal(1.0));
    let init = Initialiser::Uniform(1.0 / (hidden as f32).sqrt());
    let stack = (0..layers)
        .map(|l| {
            let inputs = if l == 0 { embedding } else { hidden };
            let mut tensor =
                |part: &str, shape: &[usize]| layout.tensor(format!("lstm.{part}_l{l}"), shape, init);
            LstmLayer {
                weight_ih: tensor("weight_ih", &[4 * hidden, inputs]),
                weight_hh: tensor("weight_hh", &[4 * hidden, hidden]),
                bias_ih: tensor("bias_ih", &[4 * hidden]),
                bias_hh: tensor("bias_hh", &[4 * hidden]),
            }
        })
        .collect();
    let fc = Linear::new(layout, "fc", hidden, vocabulary);
    Ok(Box::new(CharLstm { sequence, embedding: table, layers: stack, fc }))
}

impl Network for CharLstm {
    fn forward(&self, params: &Params, shard: &BatchShard<'_>) -> Result<Tensor> {
        let mut x = embedding(params.get(self.embedding), shard.characters(), self.sequence)?;
        for layer in &self.layers {
            let of_input =
                GateProjection { weight: params.get(layer.weight_ih), bias: params.get(layer.bias_ih) };
            let of_state =
                GateProjection { weight: params.get(layer.weight_hh), bias: params.get(layer.bias_hh) };
            x = lstm(&x, of_input, of_state)?;
        }
        self.fc.forward(params, &x)
    }
}
