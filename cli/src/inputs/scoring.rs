//! Warns about a model file before `evaluate` and `predict` use it.

use crate::terminal::output;
use engine::read_safetensors_metadata;
use proto::model_file::{UNTRAINED, untrained_warning};

/// Warns if a model file holds personal tensors that were never trained.
pub(crate) fn warn_if_untrained(bytes: &[u8]) {
    warn_about_untrained(read_safetensors_metadata(bytes).unwrap_or_default().get(UNTRAINED));
}

/// Warns about the tensors in the `UNTRAINED` entry of a model file's metadata.
pub(crate) fn warn_about_untrained(entry: Option<&String>) {
    let names: Vec<String> = entry.and_then(|names| serde_json::from_str(names).ok()).unwrap_or_default();
    if let Some(warning) = untrained_warning(&names) {
        output::note(format!("warning: {warning}"));
    }
}
