//! Lists the keys of `config.json` that were not read and could matter to the user.

use super::fields::Fields;

/// Keys that cannot change the output of a loaded model.
const INERT_KEYS: &[&str] = &[
    // How the checkpoint was made and saved.
    "architectures",
    "dtype",
    "finetuning_task",
    "initializer_cutoff_factor",
    "initializer_range",
    "is_llama_config",
    "label2id",
    "layerscale_value",
    "pretraining_tp",
    "torch_dtype",
    "transformers_version",
    // How other programs run it.
    "cache_implementation",
    "deterministic_flash_attn",
    "gradient_checkpointing",
    "output_attentions",
    "output_hidden_states",
    "output_past",
    "reference_compile",
    "reorder_and_upcast_attn",
    "return_dict",
    "transformers.js_config",
    "use_cache",
];

/// The objects whose keys are read one by one.
const SECTIONS: [&str; 5] =
    ["text_config", "rope_scaling", "rope_parameters", "full_attention", "sliding_attention"];

/// Returns the dotted paths of the unused keys.
pub(super) fn keys(fields: Fields<'_>) -> Vec<String> {
    let mut unused = Vec::new();
    for (key, value) in fields.entries() {
        // Special tokens are the tokenizer's concern.
        let is_inert =
            INERT_KEYS.contains(&key.as_str()) || key.starts_with('_') || key.ends_with("_token_id");
        let is_off = value.is_null() || (key.contains("drop") && value.as_f64() == Some(0.0));
        if !fields.was_read(value) {
            unused.extend((!is_inert && !is_off).then(|| key.clone()));
        } else if SECTIONS.contains(&key.as_str())
            && let Ok(section) = fields.object(key)
        {
            unused.extend(keys(section).iter().map(|inner| format!("{key}.{inner}")));
        }
    }
    unused
}
