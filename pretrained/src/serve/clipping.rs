//! Sums clipped per-record gradients for DP-SGD.
//!
//! A record's gradient must not depend on its position in the batch, so its dropout is seeded with its index in the
//! data set.

use crate::error::Result;
use rand_chacha::rand_core::Rng;
use starling_candle::unstable::{NORM_MARGIN, add_clipped, layer_lengths};
use transformer::{Model, Sample};

#[derive(Debug, Clone, Copy)]
pub(super) struct Clipping {
    pub(super) norm: f64,
    /// Whether each layer is clipped separately, to `norm` divided by the square root of the number of layers.
    pub(super) by_layer: bool,
    /// The seed of the step's dropout, if the adapters have dropout.
    pub(super) dropout_seed: Option<u64>,
}

impl Clipping {
    /// Returns the sum for examples that are given with their indices in the data set.
    pub(super) fn sum(
        self,
        model: &Model,
        values: &[f32],
        records: Vec<(usize, Sample)>,
    ) -> Result<Vec<f32>> {
        let norm = self.norm * (1.0 - NORM_MARGIN);
        let mut gradient = vec![0.0; values.len()];
        if !self.by_layer && self.dropout_seed.is_none() {
            let examples: Vec<Sample> = records.into_iter().map(|(_, example)| example).collect();
            model.with_adapter(values).clipped_gradient_sum(&examples, norm as f32, 0, &mut gradient)?;
            return Ok(gradient);
        }
        let tensors = model.plan().trainable().iter().map(|tensor| (tensor.name.as_str(), tensor.elements()));
        let lengths = if self.by_layer { layer_lengths(tensors) } else { vec![values.len()] };
        let mut sum = vec![0.0; values.len()];
        for (index, example) in records {
            let seed =
                data::stream("record dropout", &[self.dropout_seed.unwrap_or(0), index as u64]).next_u64();
            model.with_adapter(values).gradient(&[example], seed, &mut gradient)?;
            add_clipped(&mut sum, &gradient, &lengths, norm);
        }
        Ok(sum.into_iter().map(|value| value as f32).collect())
    }
}
