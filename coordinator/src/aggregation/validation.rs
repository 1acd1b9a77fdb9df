//! Validates a whole upload in one call. The simulator uses this to apply the same checks as the upload
//! service, without a network.

use super::numerics::{
    PayloadStats, UploadRequirements, check_magnitude, find_non_finite, validate_header, validate_values,
};
use crate::machine::UpdateRejection;
use algorithms::{
    Algorithm, Vectors,
    fold::{ELEMENT_MAX, UploadMetadata, WEIGHT_MAX},
};
use proto::{
    digest::Digest,
    v1::{ElementType, RejectReason, UploadHeader},
};
use spec::RunSpec;

/// Checks an upload's header, length, digest and values, in the same order as the upload service. `values`
/// holds its concatenated vectors, for a model with `length` parameters.
///
/// # Errors
/// Returns the first reason to reject the upload, with details.
pub fn validate_upload(
    header: &UploadHeader,
    values: &[f32],
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    length: usize,
) -> Result<UploadMetadata, UpdateRejection> {
    let folds = spec.folds(algorithm);
    let shapes = spec.upload(algorithm, length);
    let form = UploadRequirements {
        shapes: &shapes,
        folds: &folds,
        max_norm: spec.vetting.max_norm,
        lr: spec.lr(header.round),
        element: ElementType::F32,
    };
    let metadata = spec.aggregation_metadata(validate_header(header, &form)?);
    let announced = Digest::from_bytes(&header.digest)
        .map_err(|error| UpdateRejection::new(RejectReason::Digest, error.to_string()))?;
    let expected: usize = shapes.iter().map(|(_, length)| length).sum();
    if values.len() != expected {
        return Err(UpdateRejection::new(
            RejectReason::Length,
            format!("{} scalars, expected {expected}", values.len()),
        ));
    }
    let digest = Digest::hash(bytemuck::cast_slice(values));
    if digest != announced {
        return Err(UpdateRejection::new(
            RejectReason::Digest,
            format!("the payload has {digest}, but {announced} was announced"),
        ));
    }
    let mut survey = PayloadStats::new(shapes.iter().map(|(_, length)| *length));
    survey.extend(values);
    let magnitude = validate_values(&survey, &form, &metadata, |range| find_non_finite(&values[range]))?;
    require_fixed_point(metadata, magnitude)
}

/// Rejects an upload that an accumulator cannot take. The callers of the public functions have nothing else.
fn require_fixed_point(metadata: UploadMetadata, magnitude: f64) -> Result<UploadMetadata, UpdateRejection> {
    if metadata.examples > WEIGHT_MAX {
        let detail = format!("{} examples, expected 1 to {WEIGHT_MAX}", metadata.examples);
        return Err(UpdateRejection::new(RejectReason::Facts, detail));
    }
    check_magnitude("update", magnitude, ELEMENT_MAX).map(|()| metadata)
}

/// Checks an in-process upload of any size. Also returns its largest element after scaling.
pub(super) fn measure_local_upload(
    header: &UploadHeader,
    upload: &Vectors,
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    length: usize,
) -> Result<(UploadMetadata, f64), UpdateRejection> {
    let mut magnitude = 0.0;
    let folds = spec.folds(algorithm);
    let shapes = spec.upload(algorithm, length);
    let max_norm = spec.vetting.max_norm;
    let lr = spec.lr(header.round);
    let form = UploadRequirements { shapes: &shapes, folds: &folds, max_norm, lr, element: ElementType::F32 };
    let metadata = spec.aggregation_metadata(validate_header(header, &form)?);
    for shape in &shapes {
        let (name, length) = *shape;
        let vector = upload.get(name).filter(|vector| vector.len() == length);
        let values = vector.ok_or_else(|| {
            UpdateRejection::new(
                RejectReason::Length,
                format!("`{name}` is missing or not of {length} scalars"),
            )
        })?;
        let survey = PayloadStats::from_vector(values);
        let one = UploadRequirements { shapes: std::slice::from_ref(shape), ..form };
        magnitude = validate_values(&survey, &one, &metadata, |range| find_non_finite(&values[range]))?
            .max(magnitude);
    }
    Ok((metadata, magnitude))
}
