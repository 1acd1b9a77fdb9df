//! The names of an adapter's files and tensors, which are those of PEFT.

use spec::pretrained::FineTuningTask;
use std::collections::BTreeMap;
use transformer::NamedTensor;

pub(crate) const ADAPTER_CONFIG: &str = "adapter_config.json";
pub(crate) const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
/// Lists the class names in the order of the logits, because PEFT's configuration has no place for them.
pub(crate) const LABELS: &str = "labels.json";

pub(crate) const A_SUFFIX: &str = ".lora_A.weight";
pub(crate) const B_SUFFIX: &str = ".lora_B.weight";
const PREFIX: &str = "base_model.model.";

/// An adapter's tensors by name.
pub(crate) type Tensors = BTreeMap<String, NamedTensor>;

pub(crate) fn by_name(tensors: Vec<NamedTensor>) -> Tensors {
    tensors.into_iter().map(|tensor| (tensor.name.clone(), tensor)).collect()
}

/// Returns whether a tensor is an A or a B matrix. The other tensors belong to the head.
pub(crate) fn is_factor(tensor: &str) -> bool {
    tensor.ends_with(A_SUFFIX) || tensor.ends_with(B_SUFFIX)
}

/// Returns the base model's name for a tensor's module, such as `model.layers.0.self_attn.q_proj`.
pub(crate) fn module(tensor: &str) -> &str {
    let name = tensor.strip_prefix(PREFIX).unwrap_or(tensor);
    [A_SUFFIX, B_SUFFIX, ".weight", ".bias"]
        .into_iter()
        .find_map(|suffix| name.strip_suffix(suffix))
        .unwrap_or(name)
}

/// Returns the name of a tensor's module within its block, such as `self_attn.q_proj`.
pub(crate) fn module_in_block(tensor: &str) -> &str {
    let mut rest = module(tensor);
    while let Some((part, after)) = rest.split_once('.') {
        if part.parse::<usize>().is_ok() {
            return after;
        }
        rest = after;
    }
    module(tensor)
}

/// Returns the `task_type` of an adapter's configuration. PEFT has none for images.
pub(crate) fn task_type(task: FineTuningTask) -> Option<&'static str> {
    match task {
        FineTuningTask::Text | FineTuningTask::Chat => Some("CAUSAL_LM"),
        FineTuningTask::ClassifyText | FineTuningTask::ClassifyMultiLabel => Some("SEQ_CLS"),
        FineTuningTask::ClassifyTokens => Some("TOKEN_CLS"),
        _ => None,
    }
}
