//! The built-in networks, one per file, and the validation of their input data.

mod black_box;
mod char_gpt;
mod char_lstm;
mod cnn;
pub(super) mod footprint;
mod lenet;
mod linear;
mod mlp;
mod prompted;
mod resnet;

use super::{
    EngineError, ScoreProvider,
    buffer::PooledBuffer,
    layout::{Initialiser, ParameterLayout, Params},
    ops::loss::Loss,
    shards::{self, BatchShard},
    tensor::{self, Tensor},
};
use data::{Batch, BatchInputs, DataInfo};
use prompted::VisualPrompt;
use spec::ModelSpec;
use std::sync::Arc;

/// Default maximum number of examples in a shard.
const SHARD: usize = 25;

/// A network without its weights.
pub(super) trait Network: Send + Sync + std::fmt::Debug {
    /// Computes the logits of one shard. The last dimension is the classes, with one row per prediction.
    fn forward(&self, params: &Params, shard: &BatchShard<'_>) -> tensor::Result<Tensor>;

    /// Returns the maximum number of examples in a shard. Smaller shards use more threads, and larger ones
    /// give small networks more efficient matrix products. Changing it changes the last bits of the results.
    fn shard(&self) -> usize {
        SHARD
    }

    /// Sets a visual prompt. Returns `false` if the network does not take images.
    fn prompt(&mut self, _prompt: VisualPrompt) -> bool {
        false
    }

    /// Returns `false` for a black-box model, which is queried instead of computed locally.
    fn is_computed(&self) -> bool {
        true
    }

    /// Sets the provider of a black-box model. Other networks ignore it.
    fn ask(&mut self, _answers: Arc<dyn ScoreProvider>) {}

    /// Returns the provider of a black-box model.
    fn answers(&self) -> Option<&dyn ScoreProvider> {
        None
    }
}

/// Shape of a model's inputs, and number of its predictions and classes.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchSpec {
    /// Vocabulary for text, `None` for dense inputs.
    vocabulary: Option<usize>,
    /// Number of input values or tokens per example.
    inputs: usize,
    /// Number of predictions per example.
    predictions: usize,
    /// Number of outputs per prediction: one per class, or 1 for regression.
    outputs: usize,
    /// The training loss.
    pub(super) loss: Loss,
    shard: usize,
}

impl BatchSpec {
    /// Returns the number of predictions per example.
    pub(super) fn predictions(&self) -> usize {
        self.predictions
    }

    /// Checks a batch; returns the number of its predictions.
    pub(super) fn check(&self, batch: &Batch) -> Result<usize, EngineError> {
        if batch.size == 0 {
            return Err(EngineError::EmptyBatch);
        }
        let length = |what, got, per_example: usize| {
            let expected = batch.size.saturating_mul(per_example);
            if got == expected { Ok(()) } else { Err(EngineError::Length { what, got, expected }) }
        };
        match (&batch.inputs, self.vocabulary) {
            (BatchInputs::Dense(x), None) => length("inputs of the batch", x.len(), self.inputs)?,
            (BatchInputs::Tokens(x), Some(vocabulary)) => {
                length("characters of the batch", x.len(), self.inputs)?;
                below("character", x, vocabulary)?;
            }
            (BatchInputs::Dense(_), Some(_)) => {
                return Err(EngineError::Inputs { expected: "characters", got: "numbers" });
            }
            (BatchInputs::Tokens(_), None) => {
                return Err(EngineError::Inputs { expected: "numbers", got: "characters" });
            }
        }
        length("labels of the batch", batch.labels.len(), self.predictions)?;
        match self.loss {
            Loss::CrossEntropy => below("label", &batch.labels, self.outputs)?,
            Loss::SquaredError => {}
        }
        Ok(batch.labels.len())
    }

    /// Splits a validated batch into shards.
    pub(super) fn shards<'a>(&self, batch: &'a Batch) -> Vec<BatchShard<'a>> {
        let (mut dense, mut tokens): (&[f32], &[u32]) = match &batch.inputs {
            BatchInputs::Dense(x) => (x, &[]),
            BatchInputs::Tokens(x) => (&[], x),
        };
        let mut labels = &batch.labels[..];
        let mut shards = Vec::new();
        for size in shards::sizes(batch.size, self.shard) {
            shards.push(BatchShard {
                size,
                dense: take(&mut dense, size * self.inputs),
                tokens: take(&mut tokens, size * self.inputs),
                labels: take(&mut labels, size * self.predictions),
                device: None,
            });
        }
        shards
    }
}

/// Removes and returns up to `n` elements from the front of `rest`.
fn take<'a, T>(rest: &mut &'a [T], n: usize) -> &'a [T] {
    let (head, tail) = rest.split_at(n.min(rest.len()));
    *rest = tail;
    head
}

fn below(what: &'static str, values: &[u32], limit: usize) -> Result<(), EngineError> {
    match values.iter().position(|&v| v as usize >= limit) {
        Some(position) => Err(EngineError::Range { what, value: values[position], position, limit }),
        None => Ok(()),
    }
}

/// A network and the batch shape that it expects.
pub(super) type NetworkWithSpec = (Box<dyn Network>, BatchSpec);

type BuildResult = Result<Box<dyn Network>, EngineError>;

/// Builds the network for `spec` and registers its tensors in `layout`. Returns `None` for a bare parameter
/// vector.
pub(super) fn build(
    spec: &ModelSpec,
    info: &DataInfo,
    layout: &mut ParameterLayout,
) -> Result<Option<NetworkWithSpec>, EngineError> {
    if let ModelSpec::Flat { parameters } = spec {
        layout.tensor("flat", &[*parameters], Initialiser::Uniform(0.05));
        return Ok(None);
    }
    let network = network(spec, info, layout)?;
    let (vocabulary, inputs, predictions, outputs) = match *info {
        DataInfo::Images { channels, height, width, classes } => {
            (None, channels * height * width, 1, classes)
        }
        DataInfo::Features { dimension, classes } => (None, dimension, 1, classes),
        DataInfo::Quantity { dimension } => (None, dimension, 1, 1),
        DataInfo::Text { vocabulary, sequence } => (Some(vocabulary), sequence, sequence, vocabulary),
    };
    let loss = if let DataInfo::Quantity { .. } = info { Loss::SquaredError } else { Loss::CrossEntropy };
    let task = BatchSpec { vocabulary, inputs, predictions, outputs, loss, shard: network.shard() };
    Ok(Some((network, task)))
}

fn network(spec: &ModelSpec, info: &DataInfo, layout: &mut ParameterLayout) -> BuildResult {
    match spec {
        ModelSpec::Linear {} => linear::build(info, layout),
        ModelSpec::Mlp { hidden } => mlp::build(hidden, info, layout),
        ModelSpec::Lenet {} => lenet::build(info, layout),
        ModelSpec::Cnn {} => cnn::build(info, layout),
        ModelSpec::Resnet18Gn { stem } => resnet::build(*stem, info, layout),
        ModelSpec::CharLstm { embedding, hidden, layers } => {
            char_lstm::build([*embedding, *hidden, *layers], info, layout)
        }
        ModelSpec::CharGpt { width, heads, layers } => {
            char_gpt::build([*width, *heads, *layers], info, layout)
        }
        ModelSpec::Prompted { padding, base } => {
            prompted::wrap(network(base, info, layout), *padding, info, layout)
        }
        ModelSpec::BlackBox { provider, prompt, classes } => {
            black_box::build(provider, *prompt, *classes, info, layout)
        }
        ModelSpec::External(model) => {
            let text = format!("`{}` is not a built-in model: the worker's owner provides it", model.name);
            Err(unfit("external", &text))
        }
        ModelSpec::None => Err(unfit("analysis", "an analysis has no model")),
        ModelSpec::Flat { .. } => Err(unfit("flat", "a `flat` model has no inputs")),
    }
}

/// Checks that none of the named dimensions is zero.
fn positive(model: &'static str, values: &[(&str, usize)]) -> Result<(), EngineError> {
    match values.iter().find(|(_, value)| *value == 0) {
        Some((name, _)) => Err(unfit(model, format!("{name} is 0; it must be at least 1"))),
        None => Ok(()),
    }
}

fn unfit(model: &'static str, reason: impl Into<String>) -> EngineError {
    EngineError::Unfit { model, reason: reason.into() }
}

/// Returns the flattened input length and the number of outputs, for networks that take any dense input.
fn flat(model: &'static str, info: &DataInfo) -> Result<(usize, usize), EngineError> {
    let (dimension, classes) = match *info {
        DataInfo::Images { channels, height, width, classes } => (channels * height * width, classes),
        DataInfo::Features { dimension, classes } => (dimension, classes),
        DataInfo::Quantity { dimension } => (dimension, 1),
        DataInfo::Text { .. } => {
            return Err(unfit(model, "takes images or feature vectors, the data is text"));
        }
    };
    positive(model, &[("the input's dimension", dimension), ("the number of classes", classes)])?;
    Ok((dimension, classes))
}

/// The shape of image inputs.
#[derive(Debug, Clone, Copy)]
struct ImageInput {
    channels: usize,
    height: usize,
    width: usize,
    classes: usize,
    /// Visual prompt that is added to every image.
    prompt: Option<VisualPrompt>,
}

impl ImageInput {
    fn new(model: &'static str, info: &DataInfo) -> Result<Self, EngineError> {
        let DataInfo::Images { channels, height, width, classes } = *info else {
            let kind = if matches!(info, DataInfo::Text { .. }) { "text" } else { "feature vectors" };
            return Err(unfit(model, format!("takes images, the data is {kind}")));
        };
        positive(
            model,
            &[
                ("channels", channels),
                ("height", height),
                ("width", width),
                ("the number of classes", classes),
            ],
        )?;
        Ok(Self { channels, height, width, classes, prompt: None })
    }

    /// Returns the shard's images in channels-last layout, with the prompt added if there is one.
    fn load(&self, params: &Params, shard: &BatchShard<'_>) -> tensor::Result<Tensor> {
        let Self { channels, height, width, .. } = *self;
        let shape = [shard.size, height, width, channels];
        let images = if let Some(feed) = shard.device {
            Tensor::device(feed.inputs().clone(), &shape)
        } else {
            let size = channels * height * width;
            let mut values = PooledBuffer::uninitialised(shard.dense.len());
            for (from, to) in shard.dense.chunks_exact(size).zip(values.chunks_exact_mut(size)) {
                super::ops::pool::transpose(from, to, height * width);
            }
            Tensor::new(values, &shape)
        };
        match &self.prompt {
            Some(prompt) => prompt.add(params, &images),
            None => Ok(images),
        }
    }

    /// Returns the error for images smaller than `least` × `least`, the minimum for `model`.
    fn too_small(&self, model: &'static str, least: usize) -> EngineError {
        let Self { height, width, .. } = self;
        unfit(model, format!("needs images of at least {least}×{least}, these are {height}×{width}"))
    }
}

/// Returns the vocabulary size and sequence length, or an error if the data is not text.
fn text(model: &'static str, info: &DataInfo) -> Result<(usize, usize), EngineError> {
    let DataInfo::Text { vocabulary, sequence } = *info else {
        let kind = if matches!(info, DataInfo::Images { .. }) { "images" } else { "feature vectors" };
        return Err(unfit(model, format!("takes text, the data is {kind}")));
    };
    positive(model, &[("the vocabulary", vocabulary), ("the sequence length", sequence)])?;
    Ok((vocabulary, sequence))
}
