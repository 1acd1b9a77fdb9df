//! The size of a built-in model and the working memory of its passes, computed without building the model.
//!
//! A run file may ask for dimensions whose product overflows an integer, so all counts are floating-point numbers.

use super::SHARD;
use data::DataInfo;
use spec::{ModelSpec, PromptSpec, ResnetStem};

/// Per-layer overhead in `f32` elements, for tensor names, shapes and tape entries.
const LAYER_BOOKKEEPING: f64 = 2_048.0;

/// The memory needs of a model for one input shape, counted in `f32` elements.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ModelFootprint {
    /// Length of the flat vector, with the buffers of a custom model.
    pub parameters: f64,
    /// Inputs and labels of one example in a batch.
    pub inputs: f64,
    /// Logits of one example.
    pub outputs: f64,
    /// Activations of one example, and their gradients, in a training pass.
    activations: f64,
    /// Number of convolution weights whose gradients DP-SGD stores per example.
    filters: f64,
    /// Memory that the model needs regardless of the batch size.
    fixed: f64,
    /// Maximum number of examples that one thread computes at a time.
    shard: f64,
}

/// The batch sizes and options that determine a job's working memory.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct WorkloadShape {
    /// Maximum number of examples in a training batch.
    pub batch: f64,
    /// Maximum number of examples in an evaluation batch.
    pub evaluation_batch: f64,
    /// Number of threads that the model uses.
    pub threads: usize,
    /// Whether each example's gradient is clipped, as in DP-SGD.
    pub is_clipped: bool,
    /// Whether batches have many different sizes.
    pub has_varying_batches: bool,
}

/// Shape of one example.
#[derive(Debug, Clone, Copy)]
struct ExampleShape {
    channels: f64,
    height: f64,
    width: f64,
    /// Predictions of one example: the length of a sequence, or 1.
    positions: f64,
    classes: f64,
}

impl ExampleShape {
    fn new(info: &DataInfo) -> Self {
        let extents = match *info {
            DataInfo::Images { channels, height, width, classes } => [channels, height, width, 1, classes],
            DataInfo::Features { dimension, classes } => [dimension, 1, 1, 1, classes],
            DataInfo::Quantity { dimension } => [dimension, 1, 1, 1, 1],
            DataInfo::Text { vocabulary, sequence } => [1, 1, 1, sequence, vocabulary],
        };
        let [channels, height, width, positions, classes] = extents.map(|extent| extent as f64);
        Self { channels, height, width, positions, classes }
    }

    fn scalars(self) -> f64 {
        self.channels * self.height * self.width * self.positions
    }

    /// Parameters of a prompt that frames an image.
    fn frame(self, padding: usize) -> f64 {
        let padding = padding as f64;
        2.0 * padding * self.channels * (self.height + self.width - 2.0 * padding).max(0.0)
    }
}

impl ModelFootprint {
    /// Computes the sizes of `spec` on data of the shape `info`. A custom model has no activations in this process.
    pub fn new(spec: &ModelSpec, info: &DataInfo) -> Self {
        let shape = ExampleShape::new(info);
        let base = Self {
            parameters: 0.0,
            inputs: shape.scalars() + shape.positions,
            outputs: shape.positions * shape.classes,
            activations: 0.0,
            filters: 0.0,
            fixed: 0.0,
            shard: SHARD as f64,
        };
        let without_data = |parameters| Self { parameters, inputs: 0.0, outputs: 0.0, ..base };
        match spec {
            ModelSpec::Linear {} => base.dense(shape, &[]),
            ModelSpec::Mlp { hidden } => {
                let mlp = base.dense(shape, hidden);
                // Small networks have larger shards.
                Self { shard: if mlp.parameters <= 300_000.0 { 64.0 } else { mlp.shard }, ..mlp }
            }
            ModelSpec::Lenet {} => base.lenet(shape),
            ModelSpec::Cnn {} => base.cnn(shape),
            ModelSpec::Resnet18Gn { stem } => base.resnet(shape, *stem),
            ModelSpec::CharLstm { embedding, hidden, layers } => {
                base.lstm(shape, [*embedding, *hidden, *layers].map(|extent| extent as f64))
            }
            ModelSpec::CharGpt { width, heads, layers } => {
                base.gpt(shape, [*width, *heads, *layers].map(|extent| extent as f64))
            }
            ModelSpec::Prompted { padding, base } => {
                let base = Self::new(base, info);
                let activations = base.activations + 3.0 * shape.scalars();
                Self { parameters: base.parameters + shape.frame(*padding), activations, ..base }
            }
            ModelSpec::BlackBox { prompt, .. } => {
                let parameters = match *prompt {
                    PromptSpec::Frame { padding } => shape.frame(padding),
                    PromptSpec::Grid { size } => (size as f64).powi(2),
                };
                // A whole batch is copied and encoded as one request. The model lists where each prompt value goes.
                let activations = 4.0 * shape.scalars();
                Self { parameters, activations, fixed: 12.0 * shape.scalars(), shard: f64::INFINITY, ..base }
            }
            ModelSpec::External(model) => {
                let scalars = |shape: &[usize]| {
                    shape
                        .iter()
                        .map(|extent| *extent as f64)
                        .fold(1.0, |all, extent| (all * extent).min(f64::MAX))
                };
                without_data(
                    model.tensors.iter().chain(&model.buffers).map(|(_, shape)| scalars(shape)).sum(),
                )
            }
            ModelSpec::None => without_data(0.0),
            ModelSpec::Flat { parameters } => without_data(*parameters as f64),
        }
    }

    /// Estimates the engine's working memory in `f32` elements, excluding the batch, the weights and the flat
    /// gradient.
    pub fn working_scalars(&self, passes: WorkloadShape) -> f64 {
        if self.activations == 0.0 {
            return 0.0;
        }
        let WorkloadShape { batch, evaluation_batch, threads, is_clipped, has_varying_batches } = passes;
        let running = |batch: f64| (batch / self.shard).ceil().clamp(1.0, threads.max(1) as f64);
        let example = self.activations + 3.0 * self.outputs;
        let size = batch.min(self.shard);
        // Pooled buffers are reused only for tensors of nearly the same size. Each additional shard size,
        // such as that of an epoch's last batch, therefore needs its own buffers.
        let other_sizes = ((size - 1.0) / 2.0).min(if has_varying_batches { 6.0 } else { 1.5 });
        let filters = if is_clipped { self.filters } else { 0.0 };
        let training = running(batch) * size * (example + filters) * (1.0 + other_sizes);
        // An evaluation releases each layer's activations at once, but its shards have two or three sizes.
        let evaluation = running(evaluation_batch) * evaluation_batch.min(self.shard) * example / 2.0;
        // Each running shard has its own gradients, and a finished one may wait for its turn to be added to the sum.
        let gradients = if batch > self.shard { 2.0 * running(batch) } else { 1.0 } + f64::from(is_clipped);
        // Filters are copied into the kernels' order, and matrices are packed for their products.
        running(batch) * self.fixed + training + evaluation + (gradients + 1.0) * self.parameters
    }

    fn dense(self, shape: ExampleShape, hidden: &[usize]) -> Self {
        let mut parameters = 0.0;
        let mut width = shape.scalars();
        let mut activations = width;
        for next in hidden.iter().map(|next| *next as f64).chain([shape.classes]) {
            parameters += (width + 1.0) * next;
            activations += 2.0 * next;
            width = next;
        }
        Self { parameters, activations, ..self }
    }

    fn lenet(self, shape: ExampleShape) -> Self {
        let ExampleShape { channels, height, width, classes, .. } = shape;
        let padding = if height.min(width) < 32.0 { 4.0 } else { 0.0 };
        let side = |extent: f64| ((((extent + padding - 4.0) / 2.0).floor() - 4.0) / 2.0).floor().max(0.0);
        let filters = (25.0 * channels + 1.0) * 6.0 + 151.0 * 16.0;
        let dense = (16.0 * side(height) * side(width) + 1.0) * 120.0 + 121.0 * 84.0 + 85.0 * classes;
        let activations = height * width * (3.0 * channels + 32.0);
        Self { parameters: filters + dense, activations, filters, ..self }
    }

    fn cnn(self, shape: ExampleShape) -> Self {
        let ExampleShape { channels, height, width, classes, .. } = shape;
        let filters = (25.0 * channels + 1.0) * 32.0 + 801.0 * 64.0;
        let dense = (64.0 * (height / 4.0).floor() * (width / 4.0).floor() + 1.0) * 512.0 + 513.0 * classes;
        let activations = height * width * (3.0 * channels + 150.0);
        Self { parameters: filters + dense, activations, filters, ..self }
    }

    fn resnet(self, shape: ExampleShape, stem: ResnetStem) -> Self {
        /// Parameters between the first convolution and the classifier.
        const BODY: f64 = 11_167_104.0;
        let ExampleShape { channels, height, width, classes, .. } = shape;
        // The first convolution's taps, the classifier's parameters per class, the total stride, and the
        // activations per pixel.
        let (taps, inputs, stride, per_pixel) = match stem {
            ResnetStem::Cifar => (9.0, 512.0, 8.0, 1_900.0),
            ResnetStem::Imagenet => (49.0, 513.0, 32.0, 190.0),
        };
        let pixels = (height / stride).ceil() * (width / stride).ceil() * stride * stride;
        let parameters = taps * channels * 64.0 + BODY + inputs * classes;
        // Winograd's method transforms the filters.
        Self { parameters, activations: pixels * (3.0 * channels + per_pixel), fixed: BODY, ..self }
    }

    fn lstm(self, shape: ExampleShape, extents: [f64; 3]) -> Self {
        let [embedding, hidden, layers] = extents;
        let first = 4.0 * hidden * (embedding + hidden + 2.0);
        let other = 4.0 * hidden * (2.0 * hidden + 2.0);
        let parameters = shape.classes * (embedding + hidden + 1.0) + first + (layers - 1.0).max(0.0) * other;
        let activations = shape.positions * (5.0 * embedding + (8.0 * layers + 7.0) * hidden);
        // A layer's weights are joined and packed for its products.
        let fixed = 3.0 * first.max(if layers > 1.0 { other } else { 0.0 }) + layers * LAYER_BOOKKEEPING;
        Self { parameters, activations, fixed, ..self }
    }

    fn gpt(self, shape: ExampleShape, extents: [f64; 3]) -> Self {
        let [width, heads, layers] = extents;
        let ExampleShape { positions, classes, .. } = shape;
        let parameters = width * (2.0 * classes + positions + 2.0 + layers * (12.0 * width + 13.0));
        let attention = (layers * heads + 1.0) * (positions + 32.0);
        let activations = positions * ((28.0 * layers + 16.0) * width + attention);
        let shard = (400.0 / positions.max(1.0)).ceil();
        Self { parameters, activations, fixed: layers * LAYER_BOOKKEEPING, shard, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Model;

    #[test]
    fn parameter_and_shard_counts_match_the_built_models() {
        let images = |side| DataInfo::Images { channels: 3, height: side, width: side + 7, classes: 11 };
        let text = DataInfo::Text { vocabulary: 90, sequence: 70 };
        let black_box = |prompt| ModelSpec::BlackBox { provider: "p".into(), prompt, classes: 11 };
        let cases = [
            (ModelSpec::Linear {}, DataInfo::Quantity { dimension: 9 }),
            (ModelSpec::Mlp { hidden: vec![30, 20] }, DataInfo::Features { dimension: 9, classes: 3 }),
            (ModelSpec::Mlp { hidden: vec![300] }, images(30)),
            (ModelSpec::Lenet {}, images(21)),
            (ModelSpec::Lenet {}, images(45)),
            (ModelSpec::Cnn {}, images(30)),
            (ModelSpec::Resnet18Gn { stem: ResnetStem::Cifar }, images(30)),
            (ModelSpec::Resnet18Gn { stem: ResnetStem::Imagenet }, images(30)),
            (ModelSpec::CharLstm { embedding: 5, hidden: 12, layers: 3 }, text.clone()),
            (ModelSpec::CharGpt { width: 12, heads: 3, layers: 2 }, text),
            (ModelSpec::Prompted { padding: 3, base: Box::new(ModelSpec::Cnn {}) }, images(30)),
            (black_box(PromptSpec::Frame { padding: 2 }), images(30)),
            (black_box(PromptSpec::Grid { size: 4 }), images(30)),
            (ModelSpec::Flat { parameters: 77 }, images(30)),
        ];
        for (spec, info) in cases {
            let model = Model::new(&spec, &info).unwrap();
            let footprint = ModelFootprint::new(&spec, &info);
            assert_eq!(footprint.parameters, model.parameters() as f64, "{spec:?}");
            if let Some((network, _)) = model.network.as_ref().filter(|(network, _)| network.is_computed()) {
                assert_eq!(footprint.shard, network.shard() as f64, "{spec:?}");
            }
        }
    }
}
