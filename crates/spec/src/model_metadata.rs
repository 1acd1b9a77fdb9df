//! The metadata that a run gives its model files.

use crate::{ModelSpec, RunSpec, guarantee::model_guarantee, schema::Schema};
use std::collections::BTreeMap;

/// Describes the model's inputs, and the guarantee of a private run.
pub(crate) fn for_run(spec: &RunSpec, schema: Option<&Schema>) -> BTreeMap<String, String> {
    let mut metadata = describe_inputs(spec, schema);
    metadata.extend(model_guarantee(spec).map(|it| ("privacy".to_owned(), it.to_string())));
    metadata
}

fn describe_inputs(spec: &RunSpec, schema: Option<&Schema>) -> BTreeMap<String, String> {
    let reads_text = matches!(spec.model, ModelSpec::CharLstm { .. } | ModelSpec::CharGpt { .. });
    if schema.is_none() && !reads_text {
        return crate::pretrained::model_metadata(spec).unwrap_or_default();
    }
    let mut model = spec.model.clone();
    if let crate::ModelSpec::External(model) = &mut model {
        // The file describes the network, whatever code has trained it.
        model.code = None;
    }
    let network = serde_json::to_string(&model).expect("names and finite numbers only");
    let schema = schema.map(|schema| ("schema".to_owned(), crate::cohort::model_schema(spec, schema)));
    let sequence = reads_text.then(|| ("sequence".to_owned(), spec.data.sequence.to_string()));
    schema.into_iter().chain(sequence).chain([("network".to_owned(), network)]).collect()
}
