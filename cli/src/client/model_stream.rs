//! Receives a model that a coordinator or a peer exports.

use causes::{CommandError, FailureCode};
use proto::{chunk::ChunkAssembler, digest::Digest, limits, v1::ExportHeader};

/// Validates that the header's tensors add up to the announced vector length, and starts assembling the
/// vector.
pub(crate) fn open(header: ExportHeader) -> Result<(ExportHeader, ChunkAssembler), CommandError> {
    let model = header.model.as_ref().ok_or_else(|| damaged("the header lists no model"))?;
    let digest = Digest::from_bytes(&model.digest).map_err(damaged)?;
    let scalars = header.tensors.iter().try_fold(0_u64, |sum, tensor| {
        let size = tensor.shape.iter().try_fold(1_u64, |product, &extent| product.checked_mul(extent));
        size.and_then(|size| sum.checked_add(size))
    });
    if scalars != Some(model.length) || model.length > limits::PARAMETERS_MAX {
        let text = format!("{} scalars are announced, the tensors hold {scalars:?}", model.length);
        return Err(damaged(text));
    }
    let length = usize::try_from(model.length).map_err(damaged)?;
    Ok((header, ChunkAssembler::new(length, digest)))
}

pub(crate) fn damaged(text: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Data, format!("the model arrived damaged: {text}"))
}
