//! Replaces a model's own initial weights with weights from a file, and converts them for an upload or a digest.

use proto::model::{InitialModelData, ModelParts, Tensors};
use spec::pretrained::is_base_record;
use std::collections::BTreeMap;
use training::InitialModel;

/// Overwrites a model's initial values with those from a file, matching tensors by name.
///
/// # Errors
/// Names the first tensor that is missing from the file or has a different shape.
pub(crate) fn load_initial_weights(
    first: &InitialModelData,
    opened: &mut InitialModel,
) -> Result<(), String> {
    let given = index_by_name(&first.parts.tensors, &first.weights);
    if let Some((tensor, _)) = opened.frozen.iter().find(|(name, _)| given.contains_key(name.as_str())) {
        tracing::warn!(
            tensor,
            "a peer takes no frozen layers from its initial weights; load them in the model's code"
        );
    }
    fill(&opened.tensors, &given, &mut opened.initial)?;
    let given = index_by_name(&first.parts.buffers, &first.buffers);
    fill(&opened.buffers, &given, &mut opened.first_buffers)
}

/// Checks that an adapter from a file was trained on the base that this peer has opened.
pub(crate) fn check_same_base(first: &InitialModelData, opened: &InitialModel) -> Result<(), String> {
    match first.parts.frozen.iter().find(|entry| !is_base_record(entry) && !opened.frozen.contains(entry)) {
        None => Ok(()),
        Some((part, _)) => Err(format!(
            "this peer's base model differs in `{part}` from that of the initial weights; use the checkpoint that they \
             were trained on"
        )),
    }
}

pub fn first_model(opened: InitialModel) -> InitialModelData {
    let named = |tensors: Vec<(String, Vec<u64>)>| -> Tensors {
        let extents = |shape: Vec<u64>| shape.into_iter().map(|extent| extent as usize).collect();
        tensors.into_iter().map(|(name, shape)| (name, extents(shape))).collect()
    };
    let InitialModel { tensors, initial, buffers, first_buffers, frozen, .. } = opened;
    let parts =
        ModelParts { tensors: named(tensors), buffers: named(buffers), frozen, ..ModelParts::default() };
    InitialModelData { parts, weights: initial, buffers: first_buffers, ..InitialModelData::default() }
}

type TensorsByName<'a> = BTreeMap<&'a str, (Vec<u64>, &'a [f32])>;

fn index_by_name<'a>(tensors: &'a Tensors, values: &'a [f32]) -> TensorsByName<'a> {
    let mut rest = values;
    let place = |(name, shape): &'a (String, Vec<usize>)| {
        let (values, after) = rest.split_at(shape.iter().product());
        rest = after;
        (name.as_str(), (shape.iter().map(|side| *side as u64).collect(), values))
    };
    tensors.iter().map(place).collect()
}

fn fill(tensors: &[(String, Vec<u64>)], given: &TensorsByName<'_>, to: &mut [f32]) -> Result<(), String> {
    let mut rest = to;
    for (name, shape) in tensors {
        let (place, after) = rest.split_at_mut(shape.iter().product::<u64>() as usize);
        rest = after;
        let missing = || {
            format!(
                "tensor `{name}` of this peer's model is missing in the initial weights; save them from the same model"
            )
        };
        let (theirs, values) = given.get(name.as_str()).ok_or_else(missing)?;
        if theirs != shape {
            return Err(format!("tensor `{name}` is {theirs:?} in the initial weights, but {shape:?} here"));
        }
        place.copy_from_slice(values);
    }
    Ok(())
}

/// Returns whether a peer's `weights`, which are for its `configured` run, also apply to `spec`.
pub fn shares_weights(configured: &spec::RunSpec, spec: &spec::RunSpec) -> bool {
    let is_alike = configured.model == spec.model && configured.data.name == spec.data.name;
    spec::project::start_from(spec).is_none() && (is_alike || proto::approval::covers(configured, spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tensors_are_found_by_name_and_a_missing_one_is_named() {
        let tensor = |name: &str, side: u64| (name.to_owned(), vec![side]);
        let opened = |tensors| InitialModel { tensors, initial: vec![0.0; 3], ..InitialModel::default() };
        let tensors = vec![("b".to_owned(), vec![1]), ("a".to_owned(), vec![2])];
        let parts = ModelParts { tensors, ..ModelParts::default() };
        let first = InitialModelData { parts, weights: vec![3.0, 1.0, 2.0], ..InitialModelData::default() };
        let mut ours = opened(vec![tensor("a", 2), tensor("b", 1)]);
        load_initial_weights(&first, &mut ours).unwrap();
        assert_eq!(ours.initial, [1.0, 2.0, 3.0]);
        for (tensors, want) in [
            (vec![tensor("a", 1), tensor("b", 2)], "`a` is [2] in the initial weights"),
            (vec![tensor("c", 3)], "`c`"),
        ] {
            let error = load_initial_weights(&first, &mut opened(tensors)).unwrap_err();
            assert!(error.contains(want), "{error}");
        }
    }
}
