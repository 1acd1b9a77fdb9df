//! A base model with its weights in memory.

use crate::adapter::is_low_rank;
use crate::embedding::PackedBatch;
use crate::forward::{ForwardPass, Parameters};
use crate::ops::Backend;
use crate::shards::Sizes;
use crate::tape::{Tape, Value};
use crate::weights::Weights;
use crate::{
    AdaptedModel, Decoder, Device, DeviceOptions, Error, Example, LoadOptions, ModelPlan, Result, Sample,
    Task, Totals,
};
use candle_core::Tensor;

/// A base model with its weights in memory. The adapter's values are an argument of every method.
#[derive(Debug)]
pub struct Model {
    pub(crate) plan: ModelPlan,
    options: LoadOptions,
    /// The sizes of the passes that fit into a GPU's free memory.
    gpu_sizes: Sizes,
    backend: Backend,
    weights: Weights,
}

impl Model {
    /// Reads the weights. On a GPU it first checks each fused kernel against its composed form.
    pub fn load(plan: ModelPlan, options: LoadOptions) -> Result<Self> {
        Self::load_with(plan, options, DeviceOptions::default())
    }

    /// Like [`Self::load`], with requirements on the `device`. See [`ModelPlan::check_device`].
    pub fn load_with(plan: ModelPlan, options: LoadOptions, device: DeviceOptions) -> Result<Self> {
        let gpu_sizes = plan.pass_sizes(options.device, device)?;
        let backend = Backend::open(options, device.precision)?;
        Ok(Self { gpu_sizes, ..Self::with_backend(plan, options, backend)? })
    }

    pub(crate) fn with_backend(plan: ModelPlan, options: LoadOptions, backend: Backend) -> Result<Self> {
        let weights = Weights::load(&plan, &backend)?;
        Ok(Self { plan, options, gpu_sizes: Sizes::GPU, backend, weights })
    }

    /// Returns the plan that the model was loaded from.
    pub fn plan(&self) -> &ModelPlan {
        &self.plan
    }

    /// Returns a message for each fused kernel that failed its check and is not used. The caller should log them.
    pub fn warnings(&self) -> &[String] {
        &self.backend.warnings
    }

    /// Returns the model with an adapter of these `values`.
    pub fn with_adapter<'a>(&'a self, values: &'a [f32]) -> AdaptedModel<'a> {
        AdaptedModel::new(self, values)
    }

    /// Replaces the input of each sample with its pooled embedding, scaled to a root mean square of 1. A model with
    /// [`freeze_base`](crate::PlanOptions::freeze_base) gives the same results for both, so the base must run only once.
    pub fn embed(&self, batch: &[Sample]) -> Result<Vec<Sample>> {
        if !self.plan.options.freeze_base {
            return Err(Error::Settings("only a frozen base has constant embeddings".into()));
        }
        let new: Vec<Sample> = batch.iter().filter(|sample| sample.embedding().is_none()).cloned().collect();
        if new.is_empty() {
            return Ok(batch.to_vec());
        }
        let mut rows = self.with_adapter(&vec![0.0; self.plan.trainable_len()]).features(&new)?.into_iter();
        let replace = |sample: &Sample| {
            if sample.embedding().is_some() {
                return Ok(sample.clone());
            }
            let mut row = rows.next().ok_or_else(|| Error::Compute("an example has no embedding".into()))?;
            crate::linear_head::normalise(&mut row);
            Ok(sample.with_embedding(row))
        };
        batch.iter().map(replace).collect()
    }

    /// Calls [`AdaptedModel::gradient`] on examples without annotations.
    pub fn gradient(
        &self,
        values: &[f32],
        batch: &[Example],
        dropout_seed: u64,
        gradient: &mut [f32],
    ) -> Result<Totals> {
        self.with_adapter(values).gradient(&samples(batch), dropout_seed, gradient)
    }

    /// Calls [`AdaptedModel::clipped_gradient_sum`] on examples without annotations.
    pub fn clipped_gradient_sum(
        &self,
        values: &[f32],
        batch: &[Example],
        max_norm: f32,
        dropout_seed: u64,
        sum: &mut [f32],
    ) -> Result<Totals> {
        self.with_adapter(values).clipped_gradient_sum(&samples(batch), max_norm, dropout_seed, sum)
    }

    /// Calls [`AdaptedModel::evaluate`] on examples without annotations.
    pub fn evaluate(&self, values: &[f32], batch: &[Example]) -> Result<Totals> {
        self.with_adapter(values).evaluate(&samples(batch))
    }

    /// Calls [`AdaptedModel::logits`] on examples without annotations.
    pub fn logits(&self, values: &[f32], batch: &[Example]) -> Result<Vec<Vec<f32>>> {
        self.with_adapter(values).logits(&samples(batch))
    }

    /// Starts decoding with a causal language model.
    pub fn decoder(&self, values: &[f32]) -> Result<Decoder<'_>> {
        if self.plan.task != Task::CausalLm {
            return Err(Error::Settings("a classifier cannot generate text; predict classes instead".into()));
        }
        Ok(Decoder::new(self, self.parameters(values, false)?))
    }

    /// Returns the sizes of shards and passes, and the number of threads. If `is_per_example`, each example is a shard.
    pub(crate) fn schedule(&self, is_per_example: bool) -> (Sizes, usize) {
        let is_gpu = self.options.device != Device::Cpu;
        let (mut sizes, threads) =
            if is_gpu { (self.gpu_sizes, 1) } else { (Sizes::CPU, self.options.threads) };
        if is_per_example {
            sizes.shard = 0;
        }
        // In the products of candle and cuBLAS, the rounding of a row depends on the number of rows. DP-SGD's bound
        // requires that an example's gradient does not depend on the other examples.
        if self.options.composed || (is_gpu && is_per_example) {
            sizes.pass = 0;
        }
        (sizes, threads)
    }

    /// Prepares a forward pass without dropout or a cache.
    pub(crate) fn pass<'a>(
        &'a self,
        parameters: &'a Parameters,
        batch: &'a PackedBatch,
    ) -> Result<ForwardPass<'a>> {
        let tape = Tape::new(&self.backend, self.plan.trainable().len());
        let Self { plan, weights, .. } = self;
        let rotaries = batch.rotaries(&plan.config, &self.backend)?;
        Ok(ForwardPass {
            plan,
            weights,
            parameters,
            batch,
            tape,
            dropout_seed: None,
            cache: None,
            rotaries,
            checkpoints: None,
        })
    }

    /// Moves the adapter to the device. Gradients are recorded only if `is_training`.
    pub(crate) fn parameters(&self, values: &[f32], is_training: bool) -> Result<Parameters> {
        let trainable = if is_training { self.plan.trainable().len() } else { 0 };
        let tensors = self.plan.adapter_tensors(values, self.options.seed)?;
        // One transfer to a GPU is faster than one for each tensor.
        let flat = tensors.iter().map(|named| &named.values[..]).collect::<Vec<_>>().concat();
        let exact = Tensor::from_vec(flat, ((),), &self.backend.device)?;
        // A and B are only operands of products, which would round them each time.
        let rounded = exact.to_dtype(self.backend.dtype)?;
        let (mut parameters, mut start) = (Parameters::new(), 0);
        for (index, named) in tensors.into_iter().enumerate() {
            let all = if is_low_rank(&named.name) { &rounded } else { &exact };
            let columns = named.shape.last().copied().unwrap_or(1);
            let tensor = all.narrow(0, start, named.values.len())?.reshape(((), columns))?;
            start += named.values.len();
            let value =
                if index < trainable { Value::trainable(tensor, index) } else { Value::constant(tensor) };
            parameters.insert(named.name, value);
        }
        Ok(parameters)
    }
}

fn samples(batch: &[Example]) -> Vec<Sample> {
    batch.iter().cloned().map(Sample::from).collect()
}
