//! Writes a transformers checkpoint in which the adapters are merged into the base model's weights.

use super::{create_folder, is_same_file, replace_or_remove, row_ranges};
use crate::{
    adapter::ADAPTER_CONFIG,
    base::{CONFIG, GENERATION, TEMPLATE, TEMPLATES, WEIGHT_INDEX, WEIGHTS, preprocessing_files},
    checkpoint::Checkpoint,
    error::{Failure, Result},
    model_file::ModelFile,
    output,
    tensor_file::{Dtype, safetensors_header},
};
use serde_json::json;
use spec::pretrained::BaseModelSources;
use std::path::Path;

pub(super) fn write(file: ModelFile, sources: &BaseModelSources, dtype: Dtype, out: &Path) -> Result<()> {
    let base = file.open_base(sources)?;
    check_destination(&base, out)?;
    let trained = file.attach(base)?;
    trained.checkpoint.report_unused();
    let merged = trained.checkpoint.plan.merged(&trained.values, trained.seed)?;
    let tensors = merged.tensors();
    create_folder(out)?;
    let total = tensors.iter().map(|tensor| dtype.bytes(tensor.elements()) as u64).sum();
    let progress = output::byte_progress(total, format!("writing {}", out.display()));
    output::stream_file(&out.join(WEIGHTS), |write| {
        write(&safetensors_header(&tensors, dtype, &json!({"format": "pt"})))?;
        for tensor in &tensors {
            for rows in row_ranges(tensor, 1) {
                let bytes = dtype.encode(&tensor.name, &merged.read_rows(&tensor.name, rows)?)?;
                write(&bytes)?;
                progress.inc(bytes.len() as u64);
            }
        }
        Ok(())
    })?;
    copy_preprocessing(&trained.checkpoint, out)?;
    write_end_tokens(&trained.checkpoint, out)?;
    let mut config = merged.config();
    // A classifier does not use DINOv2's mask token, so it is not exported.
    if config["model_type"] == "dinov2" {
        config["use_mask_token"] = json!(false);
    }
    // Version 4 of transformers reads the second key.
    for key in ["dtype", "torch_dtype"] {
        config[key] = json!(dtype.name().replace('f', "float"));
    }
    output::replace_file(&out.join(CONFIG), format!("{config:#}\n").as_bytes())
}

/// Makes transformers stop where `starling generate` does. The base's settings may lack the template's marker.
fn write_end_tokens(checkpoint: &Checkpoint, out: &Path) -> Result<()> {
    if checkpoint.settings.task.is_classification() {
        return Ok(());
    }
    let (tokens, config) = (crate::stopping::end_tokens(checkpoint)?, checkpoint.folder.json(CONFIG)?);
    let mut settings = checkpoint.folder.json(GENERATION)?.as_object().cloned().unwrap_or_else(|| {
        let inherited = ["bos_token_id", "pad_token_id"].into_iter().filter(|key| !config[key].is_null());
        inherited.map(|key| (key.to_owned(), config[key].clone())).collect()
    });
    if tokens.is_empty() || matches!(tokens[..], [only] if settings.get("eos_token_id") == Some(&json!(only)))
    {
        return Ok(());
    }
    settings.insert("eos_token_id".to_owned(), json!(tokens));
    // With this key, transformers may derive the settings from `config.json` again.
    settings.remove("_from_model_config");
    output::replace_file(&out.join(GENERATION), format!("{:#}\n", json!(settings)).as_bytes())
}

fn check_destination(base: &Checkpoint, out: &Path) -> Result<()> {
    let contents = if is_same_file(out, &base.folder.path) {
        "the base model"
    } else if out.join(ADAPTER_CONFIG).exists() {
        "an adapter, which transformers would apply on top of the merged weights"
    } else if out.join(WEIGHT_INDEX).exists() {
        "a sharded checkpoint"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("{} holds {contents}; choose another folder", out.display())))
}

/// Copies the tokenizer or image processor. The run's chat template replaces all of the base model's.
fn copy_preprocessing(checkpoint: &Checkpoint, out: &Path) -> Result<()> {
    let folder = &checkpoint.folder;
    for name in preprocessing_files() {
        let text = match (name, &checkpoint.settings.chat_template) {
            (TEMPLATE, Some(template)) => Some(template.clone()),
            (_, Some(_)) if TEMPLATES.contains(&name) => None,
            ("tokenizer_config.json", Some(_)) => folder.json(name)?.as_object_mut().map(|settings| {
                settings.remove("chat_template");
                format!("{:#}\n", json!(settings))
            }),
            _ => folder.text(name)?,
        };
        replace_or_remove(&out.join(name), text.as_deref())?;
    }
    Ok(())
}
