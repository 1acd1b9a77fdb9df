//! Matches tensors by name, because a worker's model and the run may list them in different orders.

use super::{ModelTensors, ObjectiveError, TensorInfo};
use spec::{
    ExternalModel, FIXED_BUFFER_PREFIX,
    code::CLASS_NUMBERS,
    pretrained::{PRETRAINED, without_base_record},
};
use std::{collections::BTreeMap, ops::Range};

/// Positions of the run's tensors in the model's flat vector.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TensorOrder {
    /// Range in the model's vector for each tensor, in the run's order. Empty if both orders are the same.
    moved: Vec<Range<usize>>,
}

impl TensorOrder {
    /// Validates a worker's model against the run's and maps their tensors. A run without a tensor list
    /// accepts any model.
    ///
    /// # Errors
    /// Names the first tensor that differs.
    pub(super) fn new(run: &ExternalModel, model: &ModelTensors) -> Result<Self, ObjectiveError> {
        if run.tensors.is_empty() {
            return Ok(Self::default());
        }
        compare_frozen(&run.frozen, &model.frozen, &run.name)?;
        if let Some(buffer) =
            model.buffers.iter().find(|buffer| run.tensors.iter().any(|(name, _)| *name == buffer.name))
        {
            return Err(ObjectiveError::Model(format!(
                "tensor `{}` is a buffer here, but is trained in the run; write the initial weights with \
                 `starling.torch.save(model, file, frozen=True)`, which records the buffers",
                buffer.name
            )));
        }
        check_same_shapes(&run.buffers, &model.buffers, &run.name)?;
        check_same_shapes(&run.tensors, &model.trained, &run.name)?;
        Ok(Self::between(&run.tensors, &model.trained))
    }

    /// Maps the buffers of a model that has already been validated against the run's.
    pub(super) fn for_buffers(run: &ExternalModel, model: &ModelTensors) -> Self {
        Self::between(&run.buffers, &model.buffers)
    }

    fn between(run: &[(String, Vec<usize>)], model: &[TensorInfo]) -> Self {
        if run.iter().zip(model).all(|((name, _), tensor)| *name == tensor.name) {
            return Self::default();
        }
        let mut at = 0;
        let places: BTreeMap<&str, Range<usize>> = model
            .iter()
            .map(|tensor| {
                let from = at;
                at += tensor.shape.iter().product::<usize>();
                (tensor.name.as_str(), from..at)
            })
            .collect();
        Self { moved: run.iter().map(|(name, _)| places[name.as_str()].clone()).collect() }
    }

    /// Returns whether the model and the run use the same order.
    pub(super) fn is_identity(&self) -> bool {
        self.moved.is_empty()
    }

    /// Copies a vector of the run into the model's order.
    pub(super) fn to_model(&self, run: &[f32], model: &mut [f32]) {
        let mut rest = run;
        for place in &self.moved {
            let (tensor, after) = rest.split_at(place.len());
            model[place.clone()].copy_from_slice(tensor);
            rest = after;
        }
    }

    /// Copies a vector of the model into the run's order.
    pub(super) fn to_run(&self, model: &[f32], run: &mut [f32]) {
        let mut rest = run;
        for place in &self.moved {
            let (tensor, after) = rest.split_at_mut(place.len());
            tensor.copy_from_slice(&model[place.clone()]);
            rest = after;
        }
    }
}

fn check_same_shapes(
    run: &[(String, Vec<usize>)],
    model: &[TensorInfo],
    name: &str,
) -> Result<(), ObjectiveError> {
    for (tensor, shape) in run {
        let Some(own) = model.iter().find(|own| own.name == *tensor) else {
            return Err(ObjectiveError::Model(format!(
                "tensor `{tensor}` is missing here; the run has {} tensors, this worker's `{name}` {}",
                run.len(),
                model.len()
            )));
        };
        if own.shape != *shape {
            let text = format!("tensor `{tensor}` is {:?} here, but {shape:?} in the run", own.shape);
            return Err(ObjectiveError::Model(text));
        }
    }
    let known = |tensor: &&TensorInfo| run.iter().any(|(name, _)| *name == tensor.name);
    match model.iter().find(|tensor| !known(tensor)) {
        None => Ok(()),
        Some(TensorInfo { name: extra, .. }) => Err(ObjectiveError::Model(format!(
            "tensor `{extra}` of this worker's `{name}` is not in the run, which has {} tensors",
            run.len()
        ))),
    }
}

fn compare_frozen(
    run: &[(String, String)],
    model: &[(String, String)],
    name: &str,
) -> Result<(), ObjectiveError> {
    if name == PRETRAINED {
        return compare_base(&without_base_record(run), &without_base_record(model));
    }
    for (tensor, mark) in run {
        let own = model.iter().find(|(own, _)| own == tensor);
        let text = match (own, tensor.strip_prefix(FIXED_BUFFER_PREFIX)) {
            (Some((_, own)), _) if own == mark => continue,
            // An older Python package reports no hashes of buffers.
            (None, Some(_)) => continue,
            (Some(_), Some(CLASS_NUMBERS)) => "this site's data numbers its classes differently from the run (`class_to_idx`, \
                 `classes` or `ClassLabel`), for example because a site lacks a class folder; give every site the same \
                 full list of classes, or set `classes` and `class_to_idx` to `None` if they may differ"
                .to_owned(),
            (Some(_), Some(buffer)) => format!(
                "the buffer `{buffer}` has other values than the run's, and is not sent; load the same weights file or \
                 build the model with the same seed at every site, or make it a plain attribute if it is site-specific"
            ),
            (Some(_), None) => {
                format!(
                    "the frozen tensor `{tensor}` has other values than the run's; load the same base, or submit --weights \
                 with a file that contains it"
                )
            }
            (None, None) => format!("the frozen tensor `{tensor}` is missing in this worker's `{name}`"),
        };
        return Err(ObjectiveError::Model(text));
    }
    Ok(())
}

/// Requires a pretrained model's base to have exactly the run's digests.
fn compare_base(run: &[(String, String)], model: &[(String, String)]) -> Result<(), ObjectiveError> {
    let in_one_only = |entry: &&(String, String)| !run.contains(entry) || !model.contains(entry);
    let text = match run.iter().chain(model).find(in_one_only) {
        None => return Ok(()),
        Some(_) if run.is_empty() => {
            "the run's initial weights do not record their base model; start from a file that Starling exported".into()
        }
        Some((part, _)) if part == "lora_A" => {
            "the run's initial weights were trained with other A matrices; use the `seed` and `model.lora.freeze_a` of the \
             run that they come from"
                .into()
        }
        Some((part, _)) => format!(
            "this site's base model differs from the run's in `{part}`; use the same checkpoint at every site, for \
             example by setting `model.revision` to a commit"
        ),
    };
    Err(ObjectiveError::Model(text))
}

/// Copies a vector from the run's order to the model's.
pub(super) fn copy_in(arrangement: &TensorOrder, from: &[f32], to: &mut [f32]) {
    if arrangement.is_identity() {
        to.copy_from_slice(from);
    } else {
        arrangement.to_model(from, to);
    }
}

/// Copies a vector from the model's order to the run's.
pub(super) fn copy_out(arrangement: &TensorOrder, from: &[f32], to: &mut [f32]) {
    if arrangement.is_identity() {
        to.copy_from_slice(from);
    } else {
        arrangement.to_run(from, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(tensors: &[(&str, &[usize])]) -> ExternalModel {
        let tensors = tensors.iter().map(|(name, shape)| ((*name).to_owned(), shape.to_vec())).collect();
        let frozen = vec![("base".to_owned(), "0a".to_owned())];
        ExternalModel { name: "cnn".into(), tensors, frozen, ..ExternalModel::default() }
    }

    fn model(tensors: &[(&str, &[usize])], mark: &str) -> ModelTensors {
        let info =
            |(name, shape): &(&str, &[usize])| TensorInfo { name: (*name).into(), shape: shape.to_vec() };
        ModelTensors {
            trained: tensors.iter().map(info).collect(),
            frozen: vec![("base".to_owned(), mark.to_owned())],
            ..ModelTensors::default()
        }
    }

    #[test]
    fn another_order_is_mapped_by_name() {
        let run = run(&[("a", &[2]), ("b", &[1, 3]), ("c", &[])]);
        let model = model(&[("c", &[]), ("b", &[1, 3]), ("a", &[2])], "0a");
        let arrangement = TensorOrder::new(&run, &model).unwrap();
        let (ours, mut theirs, mut back) = ([1.0, 2.0, 3.0, 4.0, 5.0, 6.0], [0.0; 6], [0.0; 6]);
        arrangement.to_model(&ours, &mut theirs);
        assert_eq!(theirs, [6.0, 3.0, 4.0, 5.0, 1.0, 2.0]);
        arrangement.to_run(&theirs, &mut back);
        assert_eq!(back, ours);
    }

    #[test]
    fn a_fixed_buffer_is_compared_only_if_the_model_reports_it() {
        let hashed = |hash: &str| vec![("buffer:order".to_owned(), hash.to_owned())];
        compare_frozen(&hashed("0a"), &hashed("0a"), "cnn").unwrap();
        compare_frozen(&hashed("0a"), &[], "cnn").unwrap();
        let error = compare_frozen(&hashed("0a"), &hashed("0b"), "cnn").unwrap_err().to_string();
        assert!(error.contains("the buffer `order` has other values"), "{error}");
    }

    #[test]
    fn tensor_mismatches_are_named() {
        let run = run(&[("a", &[2]), ("b", &[3])]);
        for (tensors, mark, want) in [
            (&[("a", &[2_usize][..]), ("b", &[4])][..], "0a", "`b` is [4] here, but [3] in the run"),
            (&[("a", &[2])], "0a", "`b` is missing here; the run has 2 tensors, this worker's `cnn` 1"),
            (&[("a", &[2]), ("b", &[3]), ("z", &[1])], "0a", "`z` of this worker's `cnn` is not in the run"),
            (&[("a", &[2]), ("b", &[3])], "0b", "`base` has other values than the run's; load the same base"),
        ] {
            let error = TensorOrder::new(&run, &model(tensors, mark)).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
