//! The `[model]` section: the network to train and its parameters.

use super::{ExternalModel, RunSpec};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The model to train, selected by `kind`.
///
/// The dataset determines the input shape: images are `channels × height × width`, and text is a sequence of
/// character indices. Parameter names and layouts follow PyTorch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ModelSpec {
    /// Multinomial logistic regression.
    Linear {},
    /// Multilayer perceptron with ReLU activations.
    Mlp {
        /// Width of each hidden layer, from 1 to 65,536. At most 64 layers. Default: `[200, 200]`.
        #[serde(default = "default_hidden")]
        hidden: Vec<usize>,
    },
    /// LeNet-5 with ReLU and max pooling.
    Lenet {},
    /// Two 5×5 convolutions (32 and 64 channels) with max pooling, then a hidden layer of 512 units (McMahan
    /// et al. 2017).
    Cnn {},
    /// ResNet-18 with group norm instead of batch norm.
    #[serde(rename = "resnet18-gn")]
    Resnet18Gn {
        /// Variant of the first convolution. Default: `cifar`.
        #[serde(default)]
        stem: ResnetStem,
    },
    /// Character-level LSTM that predicts the next character at each position.
    CharLstm {
        /// Width of the character embedding. Default: 8.
        #[serde(default = "default_embedding")]
        embedding: usize,
        /// Width of the hidden state. Default: 256.
        #[serde(default = "default_lstm_hidden")]
        hidden: usize,
        /// Number of stacked LSTM layers, from 1 to 16. Default: 2.
        #[serde(default = "default_lstm_layers")]
        layers: usize,
    },
    /// Character-level decoder-only transformer with GPT-2 blocks and learned position embeddings.
    CharGpt {
        /// Width of the residual stream. Default: 128.
        #[serde(default = "default_gpt_width")]
        width: usize,
        /// Number of attention heads. Must divide `width`. Default: 4.
        #[serde(default = "default_gpt_heads")]
        heads: usize,
        /// Number of transformer blocks, from 1 to 128. Default: 4.
        #[serde(default = "default_gpt_layers")]
        layers: usize,
    },
    /// A base model with a visual prompt: a trainable frame that is added to each input image.
    Prompted {
        /// Width of the frame, from 1 to 64 pixels. Default: 2.
        #[serde(default = "default_padding")]
        padding: usize,
        /// The model that receives the prompted images.
        base: Box<ModelSpec>,
    },
    /// Black-box prompt tuning: trains a prompt that is added to the inputs of a model that can only be
    /// queried.
    BlackBox {
        /// Name of the provider that serves the model. Each worker's configuration maps this name to an
        /// address.
        provider: String,
        /// The trainable prompt that is added to every image.
        prompt: PromptSpec,
        /// Number of class scores that the provider returns for each input, at least 2.
        classes: usize,
    },
    /// A custom model, such as a PyTorch module, that workers provide.
    External(ExternalModel),
    /// A plain vector that training never changes. Use it to benchmark rounds without the cost of training.
    Flat {
        /// Number of parameters in the vector.
        parameters: usize,
    },
    /// The run is an analysis, which has no model to train.
    #[serde(skip_deserializing)]
    #[schemars(skip)]
    None,
}

impl ModelSpec {
    /// Returns whether the model is trained and evaluated on examples.
    pub fn has_inputs(&self) -> bool {
        !matches!(self, Self::Flat { .. } | Self::None)
    }

    /// Returns whether Starling loads the model's examples itself.
    pub fn is_built_in(&self) -> bool {
        self.has_inputs() && !matches!(self, Self::External(_))
    }
}

/// Returns the kind of the model or of the analyses, as lists and reports show it.
pub fn model_name(spec: &RunSpec) -> String {
    if let Some(study) = crate::study(spec) {
        return study.kind_names();
    }
    if let Some(model) = spec.external() {
        let pretrained = model.fine_tuning().map(|model| format!("{} (pretrained)", model.base));
        return pretrained.unwrap_or_else(|| format!("{} (external)", model.name));
    }
    let value = serde_json::to_value(&spec.model).unwrap_or_default();
    value["kind"].as_str().unwrap_or("unknown").to_owned()
}

/// Shape of the trainable prompt that is added to every input image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum PromptSpec {
    /// A frame around the image, with one parameter per pixel and channel.
    Frame {
        /// Width of the frame, from 1 to 64 pixels. Default: 2.
        #[serde(default = "default_padding")]
        padding: usize,
    },
    /// A grid of `size × size` parameters. Each is added to one block of pixels in all channels.
    Grid {
        /// Number of blocks per row and per column, from 1 to 64.
        size: usize,
    },
}

/// First convolution of `resnet18-gn`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ResnetStem {
    /// A 3×3 convolution with stride 1 and no pooling. The network's last layer has no bias (as in FedSLR).
    #[default]
    Cifar,
    /// torchvision's ImageNet stem: a 7×7 convolution with stride 2, then 3×3 max pooling (as in
    /// FL-Simulator).
    Imagenet,
}

fn default_padding() -> usize {
    2
}
fn default_hidden() -> Vec<usize> {
    vec![200, 200]
}
fn default_embedding() -> usize {
    8
}
fn default_lstm_hidden() -> usize {
    256
}
fn default_lstm_layers() -> usize {
    2
}
fn default_gpt_width() -> usize {
    128
}
fn default_gpt_heads() -> usize {
    4
}
fn default_gpt_layers() -> usize {
    4
}
