//! A base model with its adapter merged in, read a few rows at a time for export.

use crate::{
    Error, LabelKind, ModelPlan, Result, Task, TensorInfo, WeightFormat,
    adapter::{base_name, peft_name},
    config::{Config, Family},
    modules::saved_name,
};
use kernels::transformer::{Matrix, decode::transpose, linear};
use serde_json::{Value, json};
use std::{collections::BTreeMap, ops::Range};

/// The sizes that another runtime needs to rebuild a model.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Dimensions {
    /// The number of blocks.
    pub layers: usize,
    /// The size of a hidden state.
    pub width: usize,
    /// The size of the MLP's hidden layer.
    pub mlp_width: usize,
    /// The number of query heads.
    pub heads: usize,
    /// The number of key and value heads.
    pub key_value_heads: usize,
    /// The size of one head.
    pub head_size: usize,
    /// The number of positions.
    pub positions: usize,
    /// The epsilon of all normalisations.
    pub norm_epsilon: f32,
    /// The base of the rotary frequencies in full attention, or 0 without rotary embeddings.
    pub rope_theta: f32,
    /// The number by which scaling divides each rotary frequency. For LongRoPE, these are the short factors.
    pub rope_factors: Vec<f32>,
    /// The factor on the rotary sines and cosines.
    pub rope_attention_factor: f32,
    /// Whether any block has a sliding window.
    pub has_sliding_window: bool,
}

impl ModelPlan {
    /// Returns the model's sizes, with the defaults of absent keys applied.
    pub fn dimensions(&self) -> Dimensions {
        let Config {
            layers,
            width,
            mlp_width,
            heads,
            key_value_heads,
            head_size,
            positions,
            norm_epsilon,
            ..
        } = self.config;
        let (rope_theta, rope_factors, rope_attention_factor) = match self.config.rotaries.first() {
            Some(rotary) => (rotary.theta, rotary.factors(), rotary.attention_factor),
            None => (0.0, Vec::new(), 1.0),
        };
        let has_sliding_window =
            self.config.attention.iter().any(|block| block.scores.max_distance.is_some());
        Dimensions {
            layers,
            width,
            mlp_width,
            heads,
            key_value_heads,
            head_size,
            positions,
            norm_epsilon,
            rope_theta,
            rope_factors,
            rope_attention_factor,
            has_sliding_window,
        }
    }

    /// Merges the adapter with these `values` into the base model, rounded as it is in training. `seed`
    /// determines frozen A matrices.
    pub fn merged(&self, values: &[f32], seed: u64) -> Result<MergedModel<'_>> {
        if self.options.freeze_base {
            return Err(Error::Settings("a model with a frozen base has no adapter to merge".into()));
        }
        let adapter = self
            .adapter_tensors(values, seed)?
            .into_iter()
            .map(|tensor| (tensor.name, tensor.values))
            .collect();
        let mut tensors = self.distinct_tensors();
        tensors.extend(self.modules.trained_tensors());
        if self.config.is_multimodal() {
            // transformers cannot load the model without its vision tower.
            tensors.extend(self.checkpoint.unused(&tensors));
        }
        let tensors = tensors.into_iter().map(|tensor| (saved_name(&tensor.name), tensor)).collect();
        Ok(MergedModel { plan: self, adapter, tensors, formats: self.matrix_formats() })
    }
}

/// A fine-tuned model as a plain checkpoint. [`ModelPlan::merged`] creates it.
#[derive(Debug)]
pub struct MergedModel<'a> {
    plan: &'a ModelPlan,
    /// The adapter's values, by their names in PEFT.
    adapter: BTreeMap<String, Vec<f32>>,
    /// The model's tensors, by their saved names.
    tensors: Vec<(String, TensorInfo)>,
    formats: BTreeMap<String, WeightFormat>,
}

impl MergedModel<'_> {
    /// Lists the tensors under the names that `transformers` loads. A tied output layer is left out.
    pub fn tensors(&self) -> Vec<TensorInfo> {
        self.tensors.iter().map(|(name, tensor)| TensorInfo::new(name.clone(), &tensor.shape)).collect()
    }

    /// Returns the values of a tensor.
    pub fn read(&self, name: &str) -> Result<Vec<f32>> {
        self.read_rows(name, 0..self.find(name)?.1)
    }

    /// Returns a range of a tensor's first dimension.
    pub fn read_rows(&self, name: &str, rows: Range<usize>) -> Result<Vec<f32>> {
        let (tensor, count) = self.find(name)?;
        if rows.start > rows.end || rows.end > count {
            return Err(Error::Settings(format!("`{name}` has {count} rows, so it lacks the rows {rows:?}")));
        }
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let (plan, columns) = (self.plan, tensor.elements() / count);
        let elements = rows.start * columns..rows.end * columns;
        if let Some(trained) = plan.trainable().iter().find(|trained| base_name(trained) == tensor.name) {
            return Ok(self.adapter[&trained.name][elements].to_vec());
        }
        if plan.modules.frozen_linears().any(|linear| linear.is_transposed && linear.weight() == *tensor) {
            let weight = transpose(&plan.checkpoint.read(tensor)?, columns);
            return Ok(transpose(&self.merge(tensor, weight, 0..columns), count)[elements].to_vec());
        }
        Ok(self.merge(tensor, plan.checkpoint.read_range(tensor, elements)?, rows))
    }

    /// Returns the contents of `config.json`, with the run's head and classes.
    pub fn config(&self) -> Value {
        let ModelPlan { config, task, options, .. } = self.plan;
        let mut json = config.source.clone();
        json["architectures"] = json!([class_name(config, *task, options.labels)]);
        if let Some(keys) = json.as_object_mut() {
            // The export includes no custom code, and `id2label` gives the number of classes.
            keys.retain(|key, _| {
                !["auto_map", "num_labels", "_num_labels", "problem_type"].contains(&key.as_str())
            });
        }
        if config.family == Family::Dinov2 {
            // The mask token serves only pretraining, and is not exported.
            json["use_mask_token"] = json!(false);
        }
        if let Some(classes) = task.classes() {
            let name =
                |id: usize| options.class_names.get(id).cloned().unwrap_or_else(|| format!("LABEL_{id}"));
            json["id2label"] = (0..classes).map(|id| (id.to_string(), name(id))).collect();
            json["label2id"] = (0..classes).map(|id| (name(id), id)).collect();
            match options.labels {
                LabelKind::Single => json["problem_type"] = json!("single_label_classification"),
                LabelKind::Multiple => json["problem_type"] = json!("multi_label_classification"),
                LabelKind::PerToken => {}
            }
        }
        json
    }

    /// Returns a tensor and its number of rows.
    fn find(&self, name: &str) -> Result<(&TensorInfo, usize)> {
        let found = self.tensors.iter().find(|(saved, _)| saved == name);
        let (_, tensor) =
            found.ok_or_else(|| Error::Settings(format!("the merged model has no tensor `{name}`")))?;
        Ok((tensor, tensor.shape.first().copied().unwrap_or(1)))
    }

    /// Rounds the `values` of some `outputs` of a frozen tensor, and adds its adapter if it has one.
    fn merge(&self, tensor: &TensorInfo, mut values: Vec<f32>, outputs: Range<usize>) -> Vec<f32> {
        self.formats.get(&tensor.name).copied().unwrap_or_default().round(&mut values);
        let factor = |name| self.adapter.get(&peft_name(tensor.name.strip_suffix(".weight")?, name));
        if let (Some(a), Some(b)) = (factor("lora_A.weight"), factor("lora_B.weight")) {
            let rank = self.plan.lora.rank;
            let b = b[outputs.start * rank..outputs.end * rank].iter();
            let b: Vec<f32> = b.map(|value| value * self.plan.lora.scale()).collect();
            let b = Matrix { values: &b, rows: outputs.len(), columns: rank };
            let update = linear::input_gradient(b, Matrix { values: a, rows: rank, columns: a.len() / rank });
            values = kernels::transformer::add(&values, &update);
        }
        values
    }
}

/// Returns the name of the model's class in `transformers`.
fn class_name(config: &Config, task: Task, labels: LabelKind) -> String {
    let model = match config.family {
        Family::Gpt2 => return "GPT2LMHeadModel".into(),
        Family::Gemma3 if config.is_multimodal() => return "Gemma3ForConditionalGeneration".into(),
        Family::Roberta if config.model_type == "xlm-roberta" => "XLMRoberta",
        Family::Roberta => "Roberta",
        Family::Bert => "Bert",
        Family::DistilBert => "DistilBert",
        Family::ModernBert => "ModernBert",
        Family::Llama => "Llama",
        Family::Qwen2 => "Qwen2",
        Family::Qwen3 => "Qwen3",
        Family::Mistral => "Mistral",
        Family::Gemma2 => "Gemma2",
        Family::Gemma3 => "Gemma3",
        Family::Phi3 => "Phi3",
        Family::SmolLm3 => "SmolLM3",
        Family::Vit => "ViT",
        Family::Dinov2 => "Dinov2",
    };
    let head = match task {
        Task::CausalLm => "CausalLM",
        Task::ImageClassification { .. } => "ImageClassification",
        Task::SequenceClassification { .. } if labels == LabelKind::PerToken => "TokenClassification",
        Task::SequenceClassification { .. } => "SequenceClassification",
    };
    format!("{model}For{head}")
}
