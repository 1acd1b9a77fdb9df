//! Tiny checkpoints with seeded weights, for tests. `transformers` loads them too.

use crate::config::{Config, Family};
use crate::modules::{LM_HEAD, Modules, saved_name};
use crate::{Error, LabelKind, NamedTensor, Result, Task, TensorInfo, random};
use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, json};
use std::path::Path;

/// A selection of supported values of `model_type` that covers every task. [`model_types`] lists all.
pub const MODEL_TYPES: [&str; 7] = ["bert", "distilbert", "roberta", "llama", "qwen2", "gpt2", "vit"];

/// Iterates over every supported `model_type`.
pub fn model_types() -> impl Iterator<Item = &'static str> {
    crate::config::MODEL_TYPES.iter().map(|(name, _)| *name)
}

/// Returns the `config.json` of a model with 2 blocks of width 16 and 64 positions. Image models take
/// 3 x 8 x 8 images.
pub fn tiny_config(model_type: &str, vocabulary: usize) -> Value {
    let mut config = match model_type {
        "gemma3" => {
            let vision = json!({"num_hidden_layers": 1, "hidden_size": 8, "num_attention_heads": 2});
            let text = tiny_config("gemma3_text", vocabulary);
            return json!({"model_type": model_type, "text_config": text, "vision_config": vision});
        }
        "dinov2" => json!({"num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 4}),
        "distilbert" => json!({"n_layers": 2, "dim": 16, "n_heads": 4, "hidden_dim": 24}),
        "gpt2" => json!({"n_layer": 2, "n_embd": 16, "n_head": 4, "n_inner": 24, "n_positions": 64}),
        _ => {
            json!({"num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 4, "intermediate_size": 24})
        }
    };
    config["model_type"] = json!(model_type);
    if matches!(model_type, "vit" | "dinov2") {
        config["image_size"] = json!(8);
        config["patch_size"] = json!(4);
        return config;
    }
    config["vocab_size"] = json!(vocabulary);
    if model_type != "gpt2" {
        config["max_position_embeddings"] = json!(if model_type == "roberta" { 66 } else { 64 });
    }
    if crate::config::MODEL_TYPES.iter().any(|(name, family)| *name == model_type && family.is_llama_like()) {
        config["num_key_value_heads"] = json!(2);
    }
    match model_type {
        "qwen3" | "gemma2" | "gemma3_text" => config["head_dim"] = json!(8),
        // The default is outside a tiny vocabulary.
        "phi3" | "smollm3" | "modernbert" => config["pad_token_id"] = json!(0),
        _ => {}
    }
    config
}

/// Writes `config.json` and `model.safetensors` into `folder`. The checkpoint has no classification head.
pub fn write_checkpoint(folder: &Path, config: &Value, seed: u64) -> Result<()> {
    write_file(&folder.join("config.json"), config.to_string().as_bytes())?;
    write_tensors(&folder.join("model.safetensors"), &checkpoint_tensors(config, seed)?, Dtype::F32)
}

/// Samples the tensors of a checkpoint. `tests/fixtures/record_peft.py` uses the same formula.
pub(crate) fn checkpoint_tensors(config: &Value, seed: u64) -> Result<Vec<NamedTensor>> {
    let config = Config::parse(&config.to_string())?;
    let mut tensors =
        Modules::new(&config, task_for(config.family, 2), LabelKind::Single, &|_| true).frozen_tensors();
    tensors.retain(|tensor| !(config.is_tied && tensor.name.starts_with(LM_HEAD)));
    let named = |tensor: TensorInfo| NamedTensor {
        values: sample(&tensor, seed),
        name: saved_name(&tensor.name),
        shape: tensor.shape,
    };
    Ok(tensors.into_iter().map(named).collect())
}

pub(crate) fn task_for(family: Family, classes: usize) -> Task {
    match family {
        _ if family.reads_images() => Task::ImageClassification { classes },
        _ if family.is_causal() => Task::CausalLm,
        _ => Task::SequenceClassification { classes },
    }
}

/// Samples values around 1 for the weight of a normalisation, and around 0 for any other tensor.
pub(crate) fn sample(tensor: &TensorInfo, seed: u64) -> Vec<f32> {
    let centre = if tensor.shape.len() == 1 && tensor.name.ends_with("weight") { 1.0 } else { 0.0 };
    random::uniform(seed, &tensor.name, tensor.elements(), 0.4)
        .into_iter()
        .map(|value| centre + value)
        .collect()
}

pub(crate) fn write_tensors(path: &Path, tensors: &[NamedTensor], dtype: Dtype) -> Result<()> {
    let encode = |&value: &f32| match dtype {
        Dtype::F16 => half::f16::from_f32(value).to_le_bytes().to_vec(),
        Dtype::BF16 => half::bf16::from_f32(value).to_le_bytes().to_vec(),
        _ => value.to_le_bytes().to_vec(),
    };
    let failed = |error: safetensors::SafeTensorError| Error::Checkpoint(error.to_string());
    let bytes: Vec<Vec<u8>> =
        tensors.iter().map(|tensor| tensor.values.iter().flat_map(encode).collect()).collect();
    let mut views = Vec::new();
    for (tensor, bytes) in tensors.iter().zip(&bytes) {
        views.push((&tensor.name, TensorView::new(dtype, tensor.shape.clone(), bytes).map_err(failed)?));
    }
    write_file(path, &safetensors::serialize(views, None).map_err(failed)?)
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<()> {
    std::fs::write(path, bytes)
        .map_err(|error| Error::Checkpoint(format!("cannot write {}: {error}", path.display())))
}
