//! Sums clipped per-record gradients for DP-SGD.
//!
//! A record's gradient must not depend on its position in the batch, so its dropout is seeded with its index in the
//! data set.

use crate::error::Result;
use rand_chacha::rand_core::Rng;
use transformer::{Model, Sample, TensorInfo};

/// Gradients are clipped this much below the norm, so that rounding cannot take a sum above its bound.
const NORM_MARGIN: f64 = 1.0 / 262_144.0;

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
        let lengths =
            if self.by_layer { layer_lengths(model.plan().trainable()) } else { vec![values.len()] };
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

/// Returns the number of values in each layer. A weight and its bias form one layer.
fn layer_lengths(tensors: &[TensorInfo]) -> Vec<usize> {
    let layer = |tensor: &TensorInfo| tensor.name.rsplit_once('.').map(|(layer, _)| layer.to_owned());
    tensors
        .chunk_by(|a, b| layer(a) == layer(b))
        .map(|group| group.iter().map(TensorInfo::elements).sum())
        .collect()
}

/// Adds a gradient whose layers are each clipped to an equal share of `norm`. One that is not finite adds nothing.
fn add_clipped(sum: &mut [f64], gradient: &[f32], lengths: &[usize], norm: f64) {
    if !gradient.iter().all(|value| value.is_finite()) {
        return;
    }
    let limit = norm / (lengths.len() as f64).sqrt();
    let mut start = 0;
    for length in lengths {
        let layer = gradient[start..start + length].iter().map(|value| f64::from(*value));
        let found = layer.clone().map(|value| value * value).sum::<f64>().sqrt();
        let factor = if found > limit { limit / found } else { 1.0 };
        sum[start..].iter_mut().zip(layer).for_each(|(sum, value)| *sum += factor * value);
        start += length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_gets_an_equal_share_of_the_norm() {
        let mut sum = [0.0; 5];
        add_clipped(&mut sum, &[3.0, 4.0, 0.5, -7.0, 0.0], &[2, 1, 1, 1], 2.0);
        add_clipped(&mut sum, &[1.0, 1.0, f32::NAN, 1.0, 1.0], &[2, 1, 1, 1], 2.0);
        assert_eq!(sum.map(|value| value as f32), [0.6, 0.8, 0.5, -1.0, 0.0]);
    }
}
