//! Continues a fine-tuned adapter in a run with other settings, as far as that is possible without its base model.

use crate::model::InitialModelData;
use serde_json::{Map, Value};
use spec::{
    pretrained::{FineTunedNetwork, LORA_B, is_base_record},
    schema::normalise_value,
};

/// The run-file key whose change makes an adapter unusable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` has changed")]
pub struct ChangedKey(pub &'static str);

/// Converts an adapter that was trained with the settings `from`, so that it computes the same function with `to`.
///
/// # Errors
/// Returns the run-file key whose change needs the base model, or cannot be converted. The model is then unchanged.
pub fn convert(
    model: &mut InitialModelData,
    from: &FineTunedNetwork,
    to: &FineTunedNetwork,
) -> Result<(), ChangedKey> {
    let (old, new) = (&from.pretrained, &to.pretrained);
    let changes = [
        ("model.task", old.task != new.task),
        ("model.classes", moves_classes(&old.classes, &new.classes)),
        ("model.freeze_base", old.freeze_base != new.freeze_base),
        ("model.lora.rank", old.lora.rank != new.lora.rank),
        ("model.lora.freeze_a", old.lora.freeze_a != new.lora.freeze_a),
        ("seed", old.lora.freeze_a && from.seed != to.seed),
        ("model.base_precision", old.base_precision != new.base_precision),
        ("model.chat_template", old.chat_template != new.chat_template),
    ];
    if let Some((key, _)) = changes.into_iter().find(|(_, has_changed)| *has_changed) {
        return Err(ChangedKey(key));
    }
    let factor = old.lora.alpha / new.lora.alpha;
    let mut values = model.weights.iter_mut();
    for (name, shape) in &model.parts.tensors {
        let scale = if name.contains(LORA_B) { factor } else { 1.0 };
        for value in values.by_ref().take(shape.iter().product()) {
            *value = (f64::from(*value) * scale) as f32;
        }
    }
    if old.base != new.base || (new.revision.is_some() && new.revision != old.revision) {
        // The run file names another checkpoint. Sites still compare its digests with the adapter's.
        for (_, record) in model.parts.frozen.iter_mut().filter(|entry| is_base_record(entry)) {
            let mut fields: Map<String, Value> = serde_json::from_str(record).unwrap_or_default();
            fields.insert("commit".to_owned(), Value::Null);
            *record = Value::Object(fields).to_string();
        }
    }
    Ok(())
}

/// Returns whether the rows of a head would get other meanings. Renaming a class keeps its row.
fn moves_classes(old: &[String], new: &[String]) -> bool {
    let [old, new] =
        [old, new].map(|classes| classes.iter().map(|class| normalise_value(class)).collect::<Vec<_>>());
    old.len() != new.len()
        || old.iter().zip(&new).any(|(before, after)| before != after && old.contains(after))
}
