//! The keys of `[model] kind = "pretrained"` and their validation.
//!
//! A key that [`PretrainedModel`](super::PretrainedModel) lacks is serialised only if it is in use. Other runs keep their
//! bytes.

use super::{LoraSpec, is_hub_name, is_plain_path};
use crate::{ExternalModel, RunSpec, SpecError, check::require, schema::normalise_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

const CLASSES_MAX: usize = 10_000;
const RANK_MAX: usize = 1024;
const TOKENS_MAX: usize = 32_768;
const TEMPLATE_BYTES_MAX: usize = 32_768;
/// The token limit of a stored run that states none.
const UNSTATED_TOKENS: usize = 256;

/// A Hugging Face model for which workers train LoRA adapters or a linear head. It needs the `starling-pretrained` binary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "each is a key of the run file")]
pub struct FineTuning {
    /// Name of the base model on the Hugging Face hub. A simulation also accepts a folder.
    pub base: String,
    /// Branch, tag or commit of the base model. The run records the commit to which it resolves. Default: `main`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// What the model learns.
    pub task: FineTuningTask,
    /// Names of the classes, from 2 to 10,000. Required for classification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// The low-rank adapters.
    #[serde(default)]
    pub lora: AdapterSettings,
    /// Length in tokens, from 2 to 32,768, to which longer examples are truncated. Default: 1,024 for a language model
    /// and 512 for a classifier, or the base model's limit if that is lower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_tokens: Option<usize>,
    /// How the frozen base is held in memory. Default: `f32`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base_precision: BasePrecision,
    /// Recomputes each block's activations in the backward pass, which saves memory and costs time. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub activation_checkpointing: bool,
    /// For `chat`, a Jinja template of at most 32 KiB. Default: the base model's template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chat_template: Option<String>,
    /// For `text`, appends the end-of-text token to each record, so that the model learns to stop. Default: `true`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub end_token: bool,
    /// For `classify-text` and `classify-multi-label`, makes the hidden layer of a new head standardise the base's
    /// features, so that the classifier learns in few steps. Default: `true`, except in a private run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub standardise: bool,
    /// For `classify-text` and `classify-images`, trains only a linear head on the base's pooled embeddings, which each
    /// site computes once. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub freeze_base: bool,
    /// For `classify-text` and `classify-multi-label`, the column or field with the text. `starling predict` reads the
    /// same one. Default: each site finds its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text_column: Option<String>,
    /// For `classify-text` and `classify-multi-label`, the column or field to predict, at sites that set no `label`.
    /// Default: each site finds its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label_column: Option<String>,
    /// For `classify-images`, the significant bits of a 16-bit sample, from 8 to 16. Images of 8 bits are not affected.
    /// Default: 16, and a site whose images use fewer declines the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bits: Option<u8>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The training objective of a pretrained model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum FineTuningTask {
    /// One class for each text or pair of texts.
    ClassifyText,
    /// Causal language modelling.
    Text,
    /// Chat fine-tuning of a causal language model, with the loss on the assistant's tokens only.
    Chat,
    /// One class for each image.
    ClassifyImages,
    /// Any number of classes for each text.
    ClassifyMultiLabel,
    /// One class for each word, as in named-entity recognition.
    ClassifyTokens,
}

impl FineTuningTask {
    /// Returns whether the task has `classes`.
    pub fn is_classification(self) -> bool {
        !matches!(self, Self::Text | Self::Chat)
    }

    /// Returns the `max_tokens` that a new run gets.
    pub fn default_max_tokens(self) -> Option<usize> {
        match self {
            Self::Text | Self::Chat => Some(1024),
            Self::ClassifyText | Self::ClassifyMultiLabel | Self::ClassifyTokens => Some(512),
            Self::ClassifyImages => None,
        }
    }
}

/// The format of a frozen base's weight matrices in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BasePrecision {
    /// 32-bit floats.
    #[default]
    F32,
    /// 16-bit floats, which are exact for a checkpoint in bfloat16.
    Bf16,
    /// Blocks of 8-bit integers.
    Q8,
    /// Blocks of 4-bit integers.
    Q4,
}

impl BasePrecision {
    /// Returns the value as it is written in a run file.
    pub fn name(self) -> &'static str {
        match self {
            Self::F32 => "f32",
            Self::Bf16 => "bf16",
            Self::Q8 => "q8",
            Self::Q4 => "q4",
        }
    }
}

/// Low-rank adaptation (Hu et al. 2021): a frozen weight W is used as W + (alpha / rank) B A.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "LoraSpec")]
#[non_exhaustive]
pub struct AdapterSettings {
    /// Rank of each adapter, from 1 to 1024. Default: 8.
    pub rank: usize,
    /// Scaling numerator, above 0. Default: 16.
    pub alpha: f64,
    /// Names of the linear layers to adapt, as in PEFT's `target_modules`. Default: PEFT's for the architecture.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// Dropout probability of the adapters' inputs, at least 0 and below 1. Default: 0.
    pub dropout: f64,
    /// Keeps A at its random initial value and trains only B. Averaging is then exact, and noise is not multiplied
    /// with noise, so use it for private runs. Default: `false`.
    pub freeze_a: bool,
    /// Trains B in the first round, A in the second, and so on. Averaging is then exact. Default: `false`.
    #[serde(skip_serializing_if = "is_default")]
    pub alternate: bool,
}

impl Default for AdapterSettings {
    fn default() -> Self {
        let LoraSpec { rank, alpha, targets, dropout, freeze_a } = LoraSpec::default();
        Self { rank, alpha, targets, dropout, freeze_a, alternate: false }
    }
}

/// The `network` entry in the metadata of a fine-tuned model's file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FineTunedNetwork {
    /// The run's `[model]` section.
    pub pretrained: FineTuning,
    /// The seed with which the model was opened, which determines frozen A matrices.
    pub seed: u64,
}

impl FineTunedNetwork {
    /// Describes a model that was opened with `seed`.
    pub fn new(pretrained: FineTuning, seed: u64) -> Self {
        Self { pretrained, seed }
    }

    /// Describes a run's model. Returns `None` if it is not a pretrained one.
    pub fn from_spec(spec: &RunSpec) -> Option<Self> {
        Some(Self::new(spec.external()?.fine_tuning()?, ExternalModel::seed(spec.seed)))
    }
}

impl FineTuning {
    /// Returns the settings of a stored run that states only these two keys.
    pub fn new(base: impl Into<String>, task: FineTuningTask) -> Self {
        Self {
            base: base.into(),
            revision: None,
            task,
            classes: Vec::new(),
            lora: AdapterSettings::default(),
            max_tokens: None,
            base_precision: BasePrecision::F32,
            activation_checkpointing: false,
            chat_template: None,
            end_token: false,
            standardise: false,
            freeze_base: false,
            text_column: None,
            label_column: None,
            bits: None,
        }
    }

    /// Parses the options of the custom model [`PRETRAINED`](super::PRETRAINED).
    ///
    /// # Errors
    /// Names the key that is unknown or invalid.
    pub fn from_options(options: &Map<String, Value>) -> Result<Self, SpecError> {
        let model = Self::deserialize(options).map_err(|error| SpecError::new("model", error.to_string()))?;
        model.check().map(|()| model)
    }

    /// Returns whether `base` has the form `NAME` or `OWNER/NAME` of the hub, so that it is safe in a path or URL.
    pub fn has_hub_name(&self) -> bool {
        is_hub_name(&self.base)
    }

    /// Returns the length to which examples are truncated, for a base that accepts `context` tokens.
    ///
    /// A submitter states the default without knowing the base, so that value is lowered to `context`. Any other value
    /// is returned unchanged, and the caller refuses it if it is too large.
    pub fn token_limit(&self, context: usize) -> usize {
        match self.max_tokens {
            Some(tokens) if self.max_tokens != self.task.default_max_tokens() => tokens,
            default => default.unwrap_or(UNSTATED_TOKENS).min(context),
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Names the invalid key.
    pub fn check(&self) -> Result<(), SpecError> {
        require(!self.base.is_empty() && !self.base.contains(char::is_control), "model.base", || {
            format!("is {:?}; expected a name such as \"distilbert/distilgpt2\"", self.base)
        })?;
        let revision = self.revision.as_deref().unwrap_or("main");
        require(is_plain_path(revision), "model.revision", || {
            format!("is {revision:?}; expected a branch, a tag or a commit")
        })?;
        let tokens = self.max_tokens.unwrap_or(TOKENS_MAX);
        require((2..=TOKENS_MAX).contains(&tokens), "model.max_tokens", || {
            format!("is {tokens}; expected 2 to {TOKENS_MAX}")
        })?;
        require(
            self.max_tokens.is_none() || self.task != FineTuningTask::ClassifyImages,
            "model.max_tokens",
            || "does not apply to images; leave the key out".into(),
        )?;
        self.check_classes()?;
        self.check_text_settings()?;
        self.check_frozen_base()?;
        if let Some(bits) = self.bits {
            require(self.task == FineTuningTask::ClassifyImages, "model.bits", || {
                "applies only to images; leave the key out".into()
            })?;
            require((8..=16).contains(&bits), "model.bits", || format!("is {bits}; expected 8 to 16"))?;
        }
        require(!(self.lora.alternate && self.lora.freeze_a), "model.lora.alternate", || {
            "trains A in every second round, but `freeze_a` never trains it; set only one of them".into()
        })?;
        let AdapterSettings { rank, alpha, dropout, .. } = self.lora;
        require((1..=RANK_MAX).contains(&rank), "model.lora.rank", || {
            format!("is {rank}; expected 1 to {RANK_MAX}")
        })?;
        require(alpha > 0.0 && alpha <= 1e6, "model.lora.alpha", || {
            format!("is {alpha}; expected a number above 0 and at most 1,000,000")
        })?;
        require((0.0..1.0).contains(&dropout), "model.lora.dropout", || {
            format!("is {dropout}; expected at least 0 and below 1")
        })
    }

    fn check_frozen_base(&self) -> Result<(), SpecError> {
        if !self.freeze_base {
            return Ok(());
        }
        let has_one_label =
            matches!(self.task, FineTuningTask::ClassifyText | FineTuningTask::ClassifyImages);
        require(has_one_label, "model.freeze_base", || {
            "applies only to the tasks `classify-text` and `classify-images`; leave the key out".into()
        })?;
        let unused = [
            ("model.lora", !is_default(&self.lora)),
            ("model.standardise", self.standardise),
            ("model.activation_checkpointing", self.activation_checkpointing),
        ];
        unused.into_iter().try_for_each(|(key, is_set)| {
            require(!is_set, key, || "has no effect with `model.freeze_base`; remove one of them".into())
        })
    }

    fn check_text_settings(&self) -> Result<(), SpecError> {
        require(!self.end_token || self.task == FineTuningTask::Text, "model.end_token", || {
            "applies only to `task = \"text\"`; leave the key out".into()
        })?;
        let classifies_text =
            matches!(self.task, FineTuningTask::ClassifyText | FineTuningTask::ClassifyMultiLabel);
        for (key, is_set) in [
            ("model.standardise", self.standardise),
            ("model.text_column", self.text_column.is_some()),
            ("model.label_column", self.label_column.is_some()),
        ] {
            require(!is_set || classifies_text, key, || {
                "applies only to the tasks `classify-text` and `classify-multi-label`; leave the key out"
                    .into()
            })?;
        }
        let Some(template) = &self.chat_template else { return Ok(()) };
        let key = "model.chat_template";
        require(self.task == FineTuningTask::Chat, key, || {
            "applies only to `task = \"chat\"`; leave the key out".into()
        })?;
        require(template.len() <= TEMPLATE_BYTES_MAX, key, || {
            format!("has {} bytes; expected at most {TEMPLATE_BYTES_MAX}", template.len())
        })?;
        require(template.contains("{{"), key, || {
            "is not a Jinja template; give the template's text, or its path as `model.chat_template_file`"
                .into()
        })
    }

    fn check_classes(&self) -> Result<(), SpecError> {
        let count = self.classes.len();
        if !self.task.is_classification() {
            return require(count == 0, "model.classes", || {
                "applies only to classification; leave the key out".into()
            });
        }
        require((2..=CLASSES_MAX).contains(&count), "model.classes", || {
            format!(
                "lists {count}; expected 2 to {CLASSES_MAX} names, as in `classes = [\"negative\", \"positive\"]`"
            )
        })?;
        let mut seen = BTreeSet::new();
        match self.classes.iter().find(|class| !seen.insert(normalise_value(class))) {
            Some(class) => Err(SpecError::new("model.classes", format!("lists {class:?} twice; remove one"))),
            None => Ok(()),
        }
    }
}
