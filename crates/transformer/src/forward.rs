//! The forward pass of all architectures, and its repetition for activation checkpointing.
//!
//! The last block computes only the rows that have a target: one per example in a classifier, and those that
//! predict an assistant's token in a chat. A classifier that averages its rows needs all of them.

use crate::adapter::peft_name;
use crate::config::Pooling;
use crate::embedding::PackedBatch;
use crate::modules::{Block, Branch, Linear, Norm};
use crate::ops::{Attention, Operation, Span};
use crate::tape::{ShardGradients, Tape, Value};
use crate::weights::{Weights, matrix};
use crate::{Error, LabelKind, ModelPlan, Result, random};
use algorithms::seed::derive;
use candle_core::Tensor;
use std::collections::BTreeMap;

/// An adapter's tensors on the device, by their names in PEFT.
pub(crate) type Parameters = BTreeMap<String, Value>;

/// The keys and values of all earlier tokens, for each block.
pub(crate) type KeyValueCache = Vec<[Tensor; 2]>;

/// The state of one forward pass.
#[derive(Debug)]
pub(crate) struct ForwardPass<'a> {
    pub(crate) plan: &'a ModelPlan,
    pub(crate) weights: &'a Weights,
    pub(crate) parameters: &'a Parameters,
    pub(crate) batch: &'a PackedBatch,
    pub(crate) tape: Tape<'a>,
    /// Dropout is off without a seed.
    pub(crate) dropout_seed: Option<u64>,
    /// The cache to extend, when decoding.
    pub(crate) cache: Option<&'a mut KeyValueCache>,
    pub(crate) rotaries: Vec<Operation>,
    /// With activation checkpointing, the inputs of the first blocks, whose other activations are dropped.
    pub(crate) checkpoints: Option<Vec<Value>>,
}

impl ForwardPass<'_> {
    /// Returns the logits of the batch's output rows.
    pub(crate) fn logits(&mut self) -> Result<Value> {
        let mut x = self.hidden_states()?;
        for layer in &self.plan.modules.head {
            x = if layer.saved_as.is_some() {
                let Linear { outputs, has_bias, .. } = layer.linear;
                let bias = if has_bias {
                    self.parameter(&layer.linear, "bias")?
                } else {
                    Value::constant(matrix(vec![0.0; outputs], &[outputs], &self.tape.backend.device)?)
                };
                self.tape.apply(Operation::Dense, &[&x, &self.parameter(&layer.linear, "weight")?, &bias])?
            } else {
                self.linear(&layer.linear, &x)?
            };
            if let Some(activation) = layer.activation {
                x = self.tape.apply(Operation::Activation(activation), &[&x])?;
            }
            x = self.norm(layer.norm.as_ref(), &x)?;
        }
        if let Some(cap) = self.plan.config.head.soft_cap {
            x = self.tape.apply(Operation::SoftCap(cap), &[&x])?;
        }
        Ok(x)
    }

    /// Returns the input of the head, for the batch's output rows.
    pub(crate) fn hidden_states(&mut self) -> Result<Value> {
        let ModelPlan { config, modules, .. } = self.plan;
        let mut x = Value::constant(self.batch.embed(&self.weights.input, self.tape.backend)?);
        x = self.norm(modules.embedding_norm.as_ref(), &x)?;
        for index in 0..config.layers {
            let output = self.block(index, &x, true)?;
            x = match &mut self.checkpoints {
                // The backward pass starts with the last block, so that block's activations are kept.
                Some(inputs) if index + 1 < config.layers => {
                    inputs.push(x);
                    self.tape.start_segment(output)
                }
                _ => output,
            };
        }
        x = self.norm(modules.final_norm.as_ref(), &x)?;
        let sequences = &self.batch.sequences;
        Ok(match config.head.pooling {
            _ if !self.averages_rows() => x,
            Pooling::FirstAndMean => {
                let groups =
                    sequences.iter().flat_map(|rows| [rows.start..rows.start + 1, rows.start + 1..rows.end]);
                let means = self.tape.apply(Operation::Means(groups.collect()), &[&x])?;
                self.tape.apply(Operation::Reshape(2 * config.width), &[&means])?
            }
            _ => self.tape.apply(Operation::Means(sequences.clone()), &[&x])?,
        })
    }

    /// Propagates the `gradient` of `output`, and returns the trainable tensors' gradients for each shard.
    pub(crate) fn backward(mut self, output: &Value, gradient: Tensor) -> Result<Vec<ShardGradients>> {
        let mut shards = vec![vec![None; self.plan.trainable().len()]; self.batch.shards.len()];
        let mut next = self.tape.backward(output, gradient, self.batch, &mut shards)?;
        for (index, input) in self.checkpoints.take().unwrap_or_default().into_iter().enumerate().rev() {
            let Some(gradient) = next else { break };
            let output = self.block(index, &input, false)?;
            next = self.tape.backward(&output, gradient, self.batch, &mut shards)?;
        }
        Ok(shards)
    }

    fn averages_rows(&self) -> bool {
        self.plan.config.head.pooling != Pooling::First && self.plan.options.labels != LabelKind::PerToken
    }

    /// Computes block `index`. Unless `is_output_read`, the result serves only to start a backward pass.
    fn block(&mut self, index: usize, x: &Value, is_output_read: bool) -> Result<Value> {
        let block = &self.plan.modules.blocks[index];
        let selects_rows = index + 1 == self.plan.config.layers && !self.averages_rows();
        let input = self.branch_input(&block.attention, x)?;
        let attended = self.attention(index, &input, selects_rows)?;
        let x = if selects_rows { self.output_rows(x)? } else { x.clone() };
        let x = self.residual(&block.attention, &attended, &x, true)?;

        let input = self.branch_input(&block.mlp, &x)?;
        let expanded = self.expand(block, &input)?;
        self.residual(&block.mlp, &expanded, &x, is_output_read)
    }

    /// Computes self-attention in block `index`. If `selects_rows`, it returns only the output rows.
    fn attention(&mut self, index: usize, x: &Value, selects_rows: bool) -> Result<Value> {
        let ModelPlan { config, modules, options, .. } = self.plan;
        let (block, settings, is_causal) =
            (&modules.blocks[index], config.attention[index], config.family.is_causal());
        // Without a mask or a rotation a query does not depend on its row, so the other queries can be dropped
        // first.
        let has_one_query =
            selects_rows && !is_causal && settings.rotary.is_none() && options.labels != LabelKind::PerToken;
        let [mut query, mut key, mut value] = match &block.projections[..] {
            [query, key, value] => {
                let queried = if has_one_query { self.output_rows(x)? } else { x.clone() };
                [self.linear(query, &queried)?, self.linear(key, x)?, self.linear(value, x)?]
            }
            combined => {
                let all = self.linear(&combined[0], x)?;
                let [queries, keys] =
                    [config.heads, config.key_value_heads].map(|heads| heads * config.head_size);
                [
                    self.columns(&all, 0, queries)?,
                    self.columns(&all, queries, keys)?,
                    self.columns(&all, queries + keys, keys)?,
                ]
            }
        };
        if let Some([query_norm, key_norm]) = &block.head_norms {
            query = self.norm_heads(query_norm, &query)?;
            key = self.norm_heads(key_norm, &key)?;
        }
        if let Some(rotary) = settings.rotary.map(|index| &self.rotaries[index]) {
            query = self.tape.apply(rotary.clone(), &[&query])?;
            key = self.tape.apply(rotary.clone(), &[&key])?;
        }
        let mut cached = 0;
        if let Some(cache) = &mut self.cache {
            if let Some([keys, values]) = cache.get_mut(index) {
                cached = keys.dim(0)?;
                *keys = Tensor::cat(&[&*keys, &key.tensor], 0)?;
                *values = Tensor::cat(&[&*values, &value.tensor], 0)?;
                [key, value] = [keys.clone(), values.clone()].map(Value::constant);
            } else {
                cache.push([key.tensor.clone(), value.tensor.clone()]);
            }
        }
        let spans = self.batch.sequences.iter().enumerate().map(|(example, rows)| Span {
            queries: if has_one_query { example..example + 1 } else { rows.clone() },
            keys: rows.start..rows.end + cached,
        });
        let attention = Attention { spans: spans.collect(), head_size: config.head_size, is_causal };
        let attended =
            self.tape.apply(Operation::Attention(attention, settings.scores), &[&query, &key, &value])?;
        if selects_rows && !has_one_query { self.output_rows(&attended) } else { Ok(attended) }
    }

    /// Computes the hidden layer of a block's MLP.
    fn expand(&mut self, block: &Block, x: &Value) -> Result<Value> {
        let (activation, up) = (self.plan.config.activation, self.linear(&block.up, x)?);
        Ok(match &block.gate {
            Some(gate) => {
                let gate = self.linear(gate, x)?;
                self.tape.apply(Operation::Gated(activation), &[&gate, &up])?
            }
            None if self.plan.config.is_gated => {
                let half = self.plan.config.mlp_width;
                let (gate, up) = (self.columns(&up, 0, half)?, self.columns(&up, half, half)?);
                self.tape.apply(Operation::Gated(activation), &[&gate, &up])?
            }
            None => self.tape.apply(Operation::Activation(activation), &[&up])?,
        })
    }

    fn branch_input(&mut self, branch: &Branch, x: &Value) -> Result<Value> {
        self.norm(branch.norm.as_ref().filter(|_| !self.plan.config.family.is_post_norm()), x)
    }

    /// Applies a branch's output layers to `x`, and adds the result to `skipped`.
    fn residual(&mut self, branch: &Branch, x: &Value, skipped: &Value, is_read: bool) -> Result<Value> {
        let post_norm = branch.norm.as_ref().filter(|_| self.plan.config.family.is_post_norm());
        // Only the gradient of a normalisation depends on the values that are computed here.
        let is_needed = is_read || post_norm.is_some() || branch.output_norm.is_some();
        let placeholder = (!is_needed).then_some(&skipped.tensor);
        let mut y = self.record_linear(&branch.output, x, placeholder)?;
        y = self.norm(branch.output_norm.as_ref(), &y)?;
        if let Some(factors) = &branch.layer_scale {
            y = self.tape.record(self.weights.layer(&factors.name)?, &[&y], placeholder)?;
        }
        y = self.tape.record(Operation::Add, &[&y, skipped], placeholder)?;
        self.norm(post_norm, &y)
    }

    /// Applies a frozen layer and its adapter, if it has one.
    fn linear(&mut self, linear: &Linear, x: &Value) -> Result<Value> {
        self.record_linear(linear, x, None)
    }

    /// Like [`Self::linear`], with the `placeholder` of [`Tape::record`].
    fn record_linear(&mut self, linear: &Linear, x: &Value, placeholder: Option<&Tensor>) -> Result<Value> {
        let y = self.tape.record(self.weights.layer(&linear.name)?, &[x], placeholder)?;
        let Some(a) = self.parameters.get(&peft_name(&linear.name, "lora_A.weight")) else { return Ok(y) };
        let (b, lora) = (self.parameter(linear, "lora_B.weight")?, &self.plan.lora);
        let mut x = x.clone();
        if let Some(seed) = self.dropout_seed.filter(|_| lora.dropout > 0.0) {
            let mut mask = Vec::with_capacity(x.tensor.elem_count());
            for (shard, rows) in self.batch.shards.iter().zip(self.batch.shard_rows(x.tensor.dim(0)?)) {
                let seed = derive(seed, "dropout", &[shard.first_example as u64]);
                mask.append(&mut random::dropout_mask(
                    seed,
                    &linear.name,
                    rows.len() * linear.inputs,
                    lora.dropout,
                ));
            }
            let mask = matrix(mask, &[linear.inputs], &self.tape.backend.device)?;
            x = self.tape.apply(Operation::Mask(mask), &[&x])?;
        }
        Ok(self.tape.record(Operation::LowRank { scale: lora.scale() }, &[&y, &x, a, &b], placeholder)?)
    }

    fn parameter(&self, linear: &Linear, tensor: &str) -> Result<Value> {
        let name = peft_name(&linear.name, tensor);
        self.parameters
            .get(&name)
            .cloned()
            .ok_or_else(|| Error::Compute(format!("the adapter lacks `{name}`")))
    }

    fn output_rows(&mut self, x: &Value) -> Result<Value> {
        Ok(self.tape.apply(Operation::Rows(self.batch.output_rows.clone()), &[x])?)
    }

    fn columns(&mut self, x: &Value, first: usize, count: usize) -> Result<Value> {
        Ok(self.tape.apply(Operation::Columns(first..first + count), &[x])?)
    }

    fn norm_heads(&mut self, norm: &Norm, x: &Value) -> Result<Value> {
        let heads = self.tape.apply(Operation::Reshape(self.plan.config.head_size), &[x])?;
        let heads = self.norm(Some(norm), &heads)?;
        Ok(self.tape.apply(Operation::Reshape(x.tensor.dim(1)?), &[&heads])?)
    }

    fn norm(&mut self, norm: Option<&Norm>, x: &Value) -> Result<Value> {
        let Some(norm) = norm else { return Ok(x.clone()) };
        Ok(self.tape.apply(self.weights.layer(&norm.name)?, &[x])?)
    }
}
