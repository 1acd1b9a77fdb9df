//! Validates a whole upload in one call. The simulator uses this to apply the same checks as the upload
//! service, without a network.

use crate::{
    machine::Refusal,
    run::aggregate::{Form, Survey, not_finite, vet_header, vet_values},
};
use algorithms::{Algorithm, Vectors, fold::UploadFacts};
use proto::{
    digest::Digest,
    spec::RunSpec,
    v1::{ElementType, RejectReason, UploadHeader},
};

/// Checks an upload's header, length, digest and values, in the same order as the upload service. `values`
/// holds its concatenated vectors, for a model with `length` parameters.
///
/// # Errors
/// Returns the first reason to reject the upload, with details.
pub fn vet(
    header: &UploadHeader,
    values: &[f32],
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    length: usize,
) -> Result<UploadFacts, Refusal> {
    let folds = spec.folds(algorithm);
    let shapes = spec.upload(algorithm, length);
    let form = Form {
        shapes: &shapes,
        folds: &folds,
        max_norm: spec.vetting.max_norm,
        lr: spec.lr(header.round),
        element: ElementType::F32,
    };
    let facts = spec.fold_facts(vet_header(header, &form)?);
    let announced = Digest::from_bytes(&header.digest)
        .map_err(|error| Refusal::new(RejectReason::Digest, error.to_string()))?;
    let due: usize = shapes.iter().map(|(_, length)| length).sum();
    if values.len() != due {
        return Err(Refusal::new(RejectReason::Length, format!("{} scalars, expected {due}", values.len())));
    }
    let digest = Digest::of(bytemuck::cast_slice(values));
    if digest != announced {
        return Err(Refusal::new(
            RejectReason::Digest,
            format!("the payload has {digest}, announced was {announced}"),
        ));
    }
    let mut survey = Survey::new(shapes.iter().map(|(_, length)| *length));
    survey.extend(values);
    vet_values(&survey, &form, &facts, |range| not_finite(&values[range]))?;
    Ok(facts)
}

/// Checks an in-process upload like [`vet`]. There is no digest to compare, and the vectors are passed
/// separately.
///
/// # Errors
/// Returns the first reason to reject the upload, with details.
pub fn vet_local(
    header: &UploadHeader,
    upload: &Vectors,
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    length: usize,
) -> Result<UploadFacts, Refusal> {
    let folds = spec.folds(algorithm);
    let shapes = spec.upload(algorithm, length);
    let max_norm = spec.vetting.max_norm;
    let lr = spec.lr(header.round);
    let form = Form { shapes: &shapes, folds: &folds, max_norm, lr, element: ElementType::F32 };
    let facts = spec.fold_facts(vet_header(header, &form)?);
    for shape in &shapes {
        let (name, length) = *shape;
        let vector = upload.get(name).filter(|vector| vector.len() == length);
        let values = vector.ok_or_else(|| {
            Refusal::new(RejectReason::Length, format!("`{name}` is missing or not of {length} scalars"))
        })?;
        let survey = Survey::of(values);
        let one = Form { shapes: std::slice::from_ref(shape), ..form };
        vet_values(&survey, &one, &facts, |range| not_finite(&values[range]))?;
    }
    Ok(facts)
}
