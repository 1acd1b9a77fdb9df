//! Reads an adapter that PEFT saved. Each key of its configuration is used, refused or reported.

use super::SourceAdapter;
use crate::{
    adapter::{self, A_SUFFIX, ADAPTER_CONFIG, B_SUFFIX, LABELS},
    base::TEMPLATE,
    error::{Failure, FailureCode, Result},
    output,
};
use platform::files;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use spec::pretrained::{BasePrecision, FineTuning};
use std::{collections::BTreeMap, path::Path};
use tokenizers::utils::SysRegex;

pub(super) const MERGE_ADVICE: &str =
    "merge the adapter with PEFT's `merge_and_unload` and use the result as the base";
/// Keys that affect only training, or whose effect is evident from the tensors' names.
const IMPLIED_KEYS: [&str; 14] = [
    "auto_mapping",
    "ensure_weight_tying",
    "eva_config",
    "exclude_modules",
    "fan_in_fan_out",
    "inference_mode",
    "layers_pattern",
    "layers_to_transform",
    "lora_dropout",
    "megatron_core",
    "modules_to_save",
    "peft_version",
    "qalora_group_size",
    "target_modules",
];
/// Keys that change the computation, in addition to the variants of LoRA named `use_*` and `*_config`.
const UNSUPPORTED_KEYS: [&str; 6] = [
    "alora_invocation_tokens",
    "bias",
    "layer_replication",
    "lora_bias",
    "target_parameters",
    "trainable_token_indices",
];

#[derive(Debug, Deserialize)]
struct LoraConfig {
    r: usize,
    lora_alpha: f64,
    #[serde(default)]
    use_rslora: bool,
    rank_pattern: Option<BTreeMap<String, usize>>,
    alpha_pattern: Option<BTreeMap<String, f64>>,
    task_type: Option<String>,
    base_model_name_or_path: Option<String>,
    revision: Option<String>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// Reads the file `weights` and the files next to it.
pub(super) fn read(weights: &Path, run: &FineTuning) -> Result<SourceAdapter> {
    let path = weights.with_file_name(ADAPTER_CONFIG);
    let config: Value = read_json(&path)?.ok_or_else(|| missing(&path))?;
    if config["peft_type"] != "LORA" {
        return Err(unsupported("peft_type", &config["peft_type"]));
    }
    let config = LoraConfig::deserialize(config).map_err(|error| Failure::damaged(&path, error))?;
    config.check_other_keys()?;
    config.check_run(run)?;
    if !weights.is_file() {
        return Err(missing(weights));
    }
    let (vision, tensors): (Vec<_>, Vec<_>) = transformer::read_tensors(weights)?
        .into_iter()
        .partition(|tensor| tensor.name.contains(".vision_tower."));
    if !vision.is_empty() {
        output::warn("the adapters of the vision tower are not used, because the run trains on text only");
    }
    let tensors = adapter::by_name(tensors);
    let (ranks, alphas) =
        (Overrides::new(config.rank_pattern, &path)?, Overrides::new(config.alpha_pattern, &path)?);
    let mut scales = BTreeMap::new();
    for (name, tensor) in tensors.iter().filter(|(name, _)| adapter::is_factor(name)) {
        let module = adapter::module(name);
        let rank = ranks.get(module).unwrap_or(config.r);
        let found = if name.ends_with(A_SUFFIX) { tensor.shape.first() } else { tensor.shape.get(1) };
        if found != Some(&rank) {
            let text = format!("it implies rank {rank}, but `{name}` has the shape {:?}", tensor.shape);
            return Err(Failure::damaged(&path, text));
        }
        if name.ends_with(B_SUFFIX) {
            let divisor = if config.use_rslora { (rank as f64).sqrt() } else { rank as f64 };
            scales.insert(name.clone(), alphas.get(module).unwrap_or(config.lora_alpha) / divisor);
        }
    }
    if run.base_precision != BasePrecision::F32 {
        output::warn(format!(
            "the run has `base_precision = \"{}\"`; the adapter's outputs will differ unless it was trained with that",
            run.base_precision.name()
        ));
    }
    Ok(SourceAdapter {
        tensors,
        scales,
        classes: read_json(&weights.with_file_name(LABELS))?,
        revision: config.revision,
        chat_template: read_text(&weights.with_file_name(TEMPLATE))?,
        digests: Vec::new(),
        conventions: read_conventions(weights),
    })
}

fn read_text(path: &Path) -> Result<Option<String>> {
    path.exists()
        .then(|| files::read_settings(path))
        .transpose()
        .map_err(|error| Failure::unreadable(path, error))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    read_text(path)?
        .map(|text| serde_json::from_str(&text))
        .transpose()
        .map_err(|error| Failure::damaged(path, error))
}

fn missing(path: &Path) -> Failure {
    let expected = "expected a PEFT folder with safetensors weights, or the model file of a pretrained run";
    Failure::new(FailureCode::NotFound, format!("{} is missing; {expected}", path.display()))
}

fn unsupported(key: &str, value: &Value) -> Failure {
    Failure::usage(format!("the adapter's `{key}` is {value}, but a run trains plain LoRA; {MERGE_ADVICE}"))
}

impl LoraConfig {
    fn check_other_keys(&self) -> Result<()> {
        let unset = [Value::Null, json!(false), json!("none"), json!([]), json!({})];
        for (key, value) in self.others.iter().filter(|(_, value)| !unset.contains(value)) {
            let is_supported = match key.as_str() {
                // The other methods, such as PiSSA and LoftQ, also change the base model's weights.
                "init_lora_weights" => {
                    matches!(value.as_str(), None | Some("gaussian" | "eva" | "orthogonal"))
                }
                key if key == "peft_type" || IMPLIED_KEYS.contains(&key) => true,
                key if UNSUPPORTED_KEYS.contains(&key)
                    || key.starts_with("use_")
                    || key.ends_with("_config") =>
                {
                    false
                }
                _ => {
                    output::warn(format!("the key `{key}` of {ADAPTER_CONFIG} is unknown and not used"));
                    true
                }
            };
            if !is_supported {
                return Err(unsupported(key, value));
            }
        }
        Ok(())
    }

    /// Compares the task and the name of the base model. PEFT records no hash of the base.
    fn check_run(&self, run: &FineTuning) -> Result<()> {
        if let (Some(found), Some(expected)) = (&self.task_type, adapter::task_type(run.task))
            && found != expected
        {
            let text = format!(
                "the adapter's `task_type` is {found}, but the run needs {expected}; check `model.task`"
            );
            return Err(Failure::usage(text));
        }
        let (named, base) = (self.base_model_name_or_path.as_deref().unwrap_or_default(), &run.base);
        if named.eq_ignore_ascii_case(base) {
            return Ok(());
        }
        let is_on_hub =
            |name: &str| FineTuning::new(name, run.task).has_hub_name() && !Path::new(name).is_dir();
        // The hub redirects old names without an owner, such as `gpt2`.
        let is_alias = base.ends_with(&format!("/{named}")) || named.ends_with(&format!("/{base}"));
        if is_on_hub(named) && is_on_hub(base) && !is_alias {
            return Err(Failure::usage(format!(
                "the adapter was trained on `{named}`, but `model.base` is `{base}`; use that base, or change \
                 `base_model_name_or_path` in {ADAPTER_CONFIG} if both have the same weights"
            )));
        }
        output::warn(format!(
            "the adapter names its base {named:?}; check that `{base}` has the same weights"
        ));
        Ok(())
    }
}

/// A `rank_pattern` or `alpha_pattern`. Each key is a regular expression for the end of a module's name. The first
/// match applies, and PEFT saves the keys in sorted order.
struct Overrides<T>(Vec<(SysRegex, T)>);

impl<T: Copy> Overrides<T> {
    fn new(patterns: Option<BTreeMap<String, T>>, file: &Path) -> Result<Self> {
        let mut compiled = Vec::new();
        for (pattern, value) in patterns.unwrap_or_default() {
            let invalid =
                |error| Failure::damaged(file, format!("the pattern {pattern:?} is invalid ({error})"));
            compiled.push((SysRegex::new(&format!(r"(?:^|\.)(?:{pattern})$")).map_err(invalid)?, value));
        }
        Ok(Self(compiled))
    }

    fn get(&self, module: &str) -> Option<T> {
        self.0.iter().find(|(pattern, _)| pattern.find_iter(module).next().is_some()).map(|(_, value)| *value)
    }
}

/// Returns the conventions that Starling's export has recorded in the file's metadata.
fn read_conventions(weights: &Path) -> Option<crate::conventions::Conventions> {
    let bytes = std::fs::read(weights).ok()?;
    let (_, header) = safetensors::SafeTensors::read_metadata(&bytes).ok()?;
    let parts: Vec<String> =
        serde_json::from_str(header.metadata().as_ref()?.get(crate::conventions::METADATA_KEY)?).ok()?;
    Some(crate::conventions::Conventions::recorded(parts.iter()))
}
