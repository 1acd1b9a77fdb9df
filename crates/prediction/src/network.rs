//! Reads the file of a built-in network, and computes its outputs.

use causes::{CommandError, FailureCode};
use data::Dataset;
use engine::{EngineError, Model, read_safetensors_metadata};
use proto::model_file::RUN_FILE;
use spec::{ModelSpec, RunSpec, pretrained::FineTunedNetwork, schema::Schema};
use std::path::Path;

/// Returns the schema stored in a model file, if any. `bytes` are the contents of `file`.
pub fn schema_of(file: &Path, bytes: &[u8]) -> Result<Option<Schema>, CommandError> {
    let damaged = |error: &dyn std::fmt::Display| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", file.display()))
    };
    let notes = read_safetensors_metadata(bytes).map_err(|error| damaged(&error))?;
    let schema = notes.get("schema").map(|schema| Schema::from_json(schema)).transpose();
    schema.map_err(|error| damaged(&error))
}

/// Returns the run file that a site's model file includes, or else the parts of it that every model file records.
pub fn embedded_spec(file: &Path, bytes: &[u8]) -> Result<RunSpec, CommandError> {
    let damaged = |error: &dyn std::fmt::Display| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", file.display()))
    };
    let notes = read_safetensors_metadata(bytes).map_err(|error| damaged(&error))?;
    if let Some(spec) = notes.get(RUN_FILE) {
        return RunSpec::from_json(spec).map_err(|error| damaged(&error));
    }
    let parsed = |key: &str| serde_json::from_str::<serde_json::Value>(notes.get(key)?).ok();
    let is_built_in = |network: &serde_json::Value| {
        serde_json::from_value(network.clone())
            .is_ok_and(|model| !matches!(model, ModelSpec::External(_) | ModelSpec::BlackBox { .. }))
    };
    let network = parsed("network").filter(is_built_in).ok_or_else(|| {
        CommandError::usage(format!(
            "{} does not include its run file; give that with --run FILE. For a custom model, load the file with \
             `starling.torch.load` instead",
            file.display()
        ))
    })?;
    let mut spec =
        serde_json::json!({"name": "model", "rounds": 1, "model": network, "data": {"name": "data"}});
    if let Some(sequence) = parsed("sequence") {
        spec["data"]["sequence"] = sequence;
    }
    RunSpec::from_json(&spec.to_string()).map_err(|error| damaged(&error))
}

/// Returns the model's outputs in row-major order, with one row per prediction.
pub fn outputs(model: &Model, w: &[f32], data: &Dataset) -> Result<Vec<f32>, CommandError> {
    let all: Vec<usize> = (0..data.len()).collect();
    let mut outputs = Vec::new();
    for part in all.chunks(BATCH) {
        outputs.extend(model.logits(w, &data.batch(part, None)).map_err(|error| engine_failure(&error))?);
    }
    Ok(outputs)
}

/// Converts an engine error into a failure. A provider that does not respond is not an internal error.
pub fn engine_failure(error: &EngineError) -> CommandError {
    let is_asked = matches!(error, EngineError::Unanswered(_));
    CommandError::new(if is_asked { FailureCode::Failed } else { FailureCode::Internal }, error)
}

/// Converts logits to class probabilities.
pub fn softmax(logits: &[f32]) -> Vec<f64> {
    let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let powers: Vec<f64> = logits.iter().map(|v| (f64::from(*v) - f64::from(largest)).exp()).collect();
    let sum: f64 = powers.iter().sum();
    powers.iter().map(|power| power / sum).collect()
}

/// Examples per forward pass. This affects memory use but not results.
const BATCH: usize = 1024;

/// Returns whether `bytes` are the file of a fine-tuned pretrained model.
pub fn is_pretrained_file(bytes: &[u8]) -> bool {
    fine_tuned_network(bytes).is_some()
}

/// Returns the description of a fine-tuned pretrained model, if `bytes` are the file of one.
pub fn fine_tuned_network(bytes: &[u8]) -> Option<FineTunedNetwork> {
    serde_json::from_str(read_safetensors_metadata(bytes).ok()?.get("network")?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::QueryError;

    #[test]
    fn a_provider_refusal_is_not_reported_as_an_internal_error() {
        let refused = QueryError::Refused("ward answers 401 Unauthorized".into());
        let failure = engine_failure(&refused.into());
        assert_eq!((failure.code, &*failure.message), (FailureCode::Failed, "ward answers 401 Unauthorized"));
    }

    #[test]
    fn softmax_gives_probabilities_in_the_ratio_of_the_odds() {
        let p = softmax(&[0.5, -1.0, 2.0]);
        assert!((p.iter().sum::<f64>() - 1.0).abs() < 1e-12);
        assert!(((p[2] / p[0]).ln() - 1.5).abs() < 1e-12);
    }
}
