//! `[model] kind = "pretrained"`: LoRA fine-tuning of a Hugging Face checkpoint by `starling-pretrained`.
//!
//! The section is converted to a custom model named [`PRETRAINED`] when it is parsed, with these settings as its
//! options. Rounds, algorithms, privacy and storage therefore treat it like any other model that runs in a process.

mod alternation;
mod base;
pub mod protocol;
mod request;
mod settings;

pub(crate) use alternation::alternates;
pub use alternation::{LORA_B, frozen_factor};
pub use base::{BASE_RECORD, is_base_record, is_commit, recorded_commit, without_base_record};
pub use request::{BaseModelSources, EvaluatedRows, GenerateRequest};
pub use settings::{AdapterSettings, BasePrecision, FineTunedNetwork, FineTuning, FineTuningTask};

use super::{ExternalModel, ModelSpec, RunSpec, SpecError, check::require};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Name of the custom model that stands for every pretrained model.
pub const PRETRAINED: &str = "starling.pretrained";

const KIND: &str = "pretrained";

/// The settings that every version with pretrained models knows. [`FineTuning`] has all settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PretrainedModel {
    /// Name of the base model on the Hugging Face hub. A simulation also accepts a folder.
    pub base: String,
    /// Branch, tag or commit of the base model. Default: `main`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// What the model learns.
    pub task: PretrainedTask,
    /// Names of the classes, from 2 to 10,000. Required for classification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// The low-rank adapters.
    #[serde(default)]
    pub lora: LoraSpec,
    /// Length in tokens, from 2 to 32,768, to which longer examples are truncated. Default: 256, or the base model's
    /// limit if that is lower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_tokens: Option<usize>,
}

/// The training objective of a pretrained model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PretrainedTask {
    /// Text classification with BERT, DistilBERT or RoBERTa.
    ClassifyText,
    /// Causal language modelling with Llama, Qwen2 or GPT-2.
    Text,
    /// Chat fine-tuning of a causal language model, with the loss on the assistant's tokens only.
    Chat,
    /// Image classification with ViT.
    ClassifyImages,
}

impl PretrainedTask {
    /// Returns whether the task predicts one of `classes`.
    pub fn is_classification(self) -> bool {
        matches!(self, Self::ClassifyText | Self::ClassifyImages)
    }
}

/// Low-rank adaptation (Hu et al. 2021): a frozen weight W is used as W + (alpha / rank) B A.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LoraSpec {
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
}

impl Default for LoraSpec {
    fn default() -> Self {
        Self { rank: 8, alpha: 16.0, targets: Vec::new(), dropout: 0.0, freeze_a: false }
    }
}

/// The `network` entry in the metadata of a fine-tuned model's file: everything needed to rebuild the model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PretrainedNetwork {
    /// The run's `[model]` section.
    pub pretrained: PretrainedModel,
    /// The seed with which the model was opened, which determines frozen A matrices.
    pub seed: u64,
}

impl PretrainedModel {
    /// Parses the options of the custom model [`PRETRAINED`].
    ///
    /// # Errors
    /// Names the key that is unknown or invalid.
    pub fn from_options(options: &Map<String, Value>) -> Result<Self, SpecError> {
        let model = Self::deserialize(options).map_err(|error| SpecError::new("model", error.to_string()))?;
        FineTuning::from_options(options).map(|_| model)
    }

    /// Returns whether `base` has the form `NAME` or `OWNER/NAME` of the hub, so that it is safe in a path or URL.
    pub fn has_hub_name(&self) -> bool {
        is_hub_name(&self.base)
    }
}

fn is_hub_name(base: &str) -> bool {
    base.split('/').count() <= 2 && is_plain_path(base)
}

/// Returns whether `text` consists of plain names that are separated by `/`.
fn is_plain_path(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_name = |name: &str| !name.is_empty() && !name.starts_with('.') && name.chars().all(is_plain);
    text.len() <= 200 && text.split('/').all(is_name)
}

impl ExternalModel {
    /// Returns the settings if this model stands for `kind = "pretrained"`.
    pub fn fine_tuning(&self) -> Option<FineTuning> {
        if self.name == PRETRAINED { FineTuning::deserialize(&self.options).ok() } else { None }
    }

    /// Like [`Self::fine_tuning`], but also returns `None` if the run uses a setting that [`PretrainedModel`] lacks.
    pub fn pretrained(&self) -> Option<PretrainedModel> {
        if self.name == PRETRAINED { PretrainedModel::deserialize(&self.options).ok() } else { None }
    }
}

/// Returns whether a run fine-tunes a pretrained model.
pub fn is_pretrained(spec: &RunSpec) -> bool {
    spec.external().is_some_and(|model| model.name == PRETRAINED)
}

/// Returns the metadata of a fine-tuned model's file, or `None` for another kind of model.
pub(super) fn model_metadata(spec: &RunSpec) -> Option<BTreeMap<String, String>> {
    let network = FineTunedNetwork::from_spec(spec)?;
    Some(BTreeMap::from([("network".to_owned(), serde_json::to_string(&network).ok()?)]))
}

/// Parses `[model]`, converting `kind = "pretrained"` to its custom model.
pub(super) fn deserialize_model<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ModelSpec, D::Error> {
    let mut section = Value::deserialize(deserializer)?;
    let is_kind = |keys: &&mut Map<String, Value>| keys.get("kind").is_some_and(|kind| kind == KIND);
    let Some(keys) = section.as_object_mut().filter(is_kind) else {
        let with_kind = |error: serde_json::Error| {
            // Allowed text match: serde's list of variants.
            error.to_string().replace("`external`, ", "`pretrained`, `external`, ")
        };
        return ModelSpec::deserialize(section).map_err(|error| D::Error::custom(with_kind(error)));
    };
    keys.remove("kind");
    let model = FineTuning::deserialize(section).map_err(D::Error::custom)?;
    // Storing the defaults too keeps a run's meaning if a later release changes them.
    let mut options = serde_json::to_value(&model).and_then(Map::deserialize).map_err(D::Error::custom)?;
    if model.freeze_base && model.lora == AdapterSettings::default() {
        options.remove("lora");
    }
    Ok(ModelSpec::External(ExternalModel {
        name: PRETRAINED.to_owned(),
        options,
        ..ExternalModel::default()
    }))
}

/// Validates the settings, and rejects keys of `[data]` that a pretrained model would ignore.
pub(super) fn check(spec: &RunSpec, model: &ExternalModel) -> Result<(), SpecError> {
    let settings = FineTuning::from_options(&model.options)?;
    require(settings.chat_template.is_none() || !spec.charges_workers(), "model.chat_template", || {
        "a template is a program whose failure could reveal one record, so a run in which sites add the noise cannot \
         supply one; each site can put `chat_template.jinja` in its folder of the base model"
            .into()
    })?;
    alternation::check(spec)?;
    let data = &spec.data;
    let ignored = [
        (data.augment, "data.augment"),
        (data.schema.is_some(), "data.schema"),
        (data.size.is_some(), "data.size"),
        (data.fit.is_some(), "data.fit"),
        (data.predicts.is_some(), "data.predicts"),
        (data.sequence != super::DataSpec::default().sequence, "data.sequence"),
    ];
    ignored.into_iter().try_for_each(|(is_set, key)| {
        require(!is_set, key, || {
            "the base model and `[model]` decide how data is prepared; leave the key out".into()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(model: &str) -> Result<RunSpec, String> {
        let text = format!("name='r'\nrounds=2\n[data]\nname='notes'\n[model]\nkind='pretrained'\n{model}");
        RunSpec::from_toml(&text).map_err(|error| error.to_string())
    }

    #[test]
    fn a_pretrained_model_survives_storage_with_its_defaults() {
        let spec = run("base='org/model'\ntask='chat'\nlora={rank=4}").unwrap();
        let stored = RunSpec::from_json(&spec.to_json()).unwrap();
        let model = stored.external().unwrap().pretrained().unwrap();
        assert_eq!(
            (model.task, model.lora),
            (PretrainedTask::Chat, LoraSpec { rank: 4, ..LoraSpec::default() })
        );
        assert!(is_pretrained(&stored) && stored == spec);
    }

    #[test]
    fn invalid_settings_are_refused_by_key() {
        for (model, expected) in [
            ("task='classify-text'", "model.classes"),
            ("task='classify-text'\nclasses=['a','A']", "twice"),
            ("task='text'\nclasses=['a','b']", "only to classification"),
            ("task='text'\nlora={rank=0}", "model.lora.rank"),
            ("task='text'\nlora={dropout=1.0}", "model.lora.dropout"),
            ("task='text'\nlora={rnak=2}", "did you mean `rank`"),
            ("task='text'\nrevision='../x'", "model.revision"),
            ("task='text'\nmax_tokens=1", "model.max_tokens"),
            ("task='text'\nlora={alternate=true,freeze_a=true}", "only one"),
            ("task='chat'\nend_token=true", "model.end_token"),
            ("task='chat'\nchat_template='chat.jinja'", "chat_template_file"),
            ("task='text'\nbase_precision='q2'", "q4"),
            ("task='translate'", "classify-text"),
            ("task='text'\nfreeze_base=true", "model.freeze_base"),
            ("task='classify-text'\nclasses=['a','b']\nfreeze_base=true\nlora={rank=2}", "model.lora"),
            ("task='chat'\ntext_column='note'", "model.text_column"),
            ("task='classify-images'\nclasses=['a','b']\nbits=17", "model.bits"),
        ] {
            let error = run(&format!("base='org/model'\n{model}")).unwrap_err();
            assert!(error.contains(expected), "{model}: {error}");
        }
        let error = RunSpec::from_toml("name='r'\nrounds=2\n[model]\nkind='pretraned'").unwrap_err();
        assert!(error.to_string().contains("`pretrained`"), "{error}");
    }

    #[test]
    fn a_path_is_not_a_hub_name() {
        let is_name = |base: &str| {
            let spec = run(&format!("base='{base}'\ntask='text'")).unwrap();
            spec.external().unwrap().pretrained().unwrap().has_hub_name()
        };
        assert!(["gpt2", "org/model-1.5B"].map(is_name).iter().all(|is| *is));
        assert!(!["/etc", "../x", "./x", "a/b/c", "a/..", "a?b", "a//b"].map(is_name).iter().any(|is| *is));
    }
}
