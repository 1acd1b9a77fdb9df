//! Stores a run's initial model, which comes from the coordinator's engine, an operator or a worker.

use super::{BlobStore, ModelFile, RunRecord, StoreError};
use algorithms::MODEL;
use proto::model::{BUFFERS, InitialModelData, ModelParts};
use spec::{ModelSpec, SpecError};
use std::sync::Arc;

/// An error from giving a run its initial model.
#[derive(Debug, thiserror::Error)]
pub enum InitialModelError {
    /// The run file is incompatible with the model.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Gives a run its initial model. Writes the server vectors, and lists the model's tensors in the run file so
/// that workers can compare theirs. Does not write the record itself.
///
/// # Errors
/// Fails if the run file refers to tensors that the model does not have, or the store fails.
pub fn begin_run(
    blobs: &BlobStore,
    record: &mut RunRecord,
    first: InitialModelData,
) -> Result<(), InitialModelError> {
    let InitialModelData { parts, weights, buffers, constants } = first;
    let ModelParts { tensors, buffers: moving, frozen, file } = parts;
    let mut spec = record.spec.clone();
    if let ModelSpec::External(model) = &mut spec.model {
        (model.tensors, model.buffers, model.frozen) = (tensors.clone(), moving, frozen);
    }
    // Validate before storing anything, because an invalid run could not be loaded after a restart.
    spec.check()?;
    let algorithm = spec.make_algorithm()?;
    spec.packing(algorithm.as_ref(), &tensors)?;
    let length = weights.len() as u64;
    let server = spec.initial_server_state(algorithm.as_ref(), weights, buffers)?;
    let digests = blobs.put_all(&server)?;
    let constants = (!constants.is_empty()).then(|| blobs.put(&Arc::new(constants))).transpose()?;
    let has_more = constants.is_some() || !file.tied.is_empty();
    record.file = has_more.then_some(ModelFile { parts: file, constants });
    (record.spec, record.tensors, record.length) = (spec, tensors, length);
    record.set_vectors(&server, digests);
    record.checkpoint_initial_weights();
    Ok(())
}

/// Returns a run's newest model, from which another run can start. Returns `None` if it has no model.
///
/// # Errors
/// Fails if the vectors cannot be read.
pub fn newest_model(blobs: &BlobStore, record: &RunRecord) -> Result<Option<InitialModelData>, StoreError> {
    let read = |digest| blobs.get(digest, Vec::new).map(Arc::unwrap_or_clone);
    let vector = |name: &str| record.vectors.get(name).map(|digest| read(*digest)).transpose();
    let Some(weights) = vector(MODEL)? else { return Ok(None) };
    let (buffers, frozen) = record
        .spec
        .external()
        .map_or_else(Default::default, |model| (model.buffers.clone(), model.frozen.clone()));
    let file = record.file.clone().unwrap_or_default();
    let constants = file.constants.map(read).transpose()?.unwrap_or_default();
    Ok(Some(InitialModelData {
        parts: ModelParts { tensors: record.tensors.clone(), buffers, frozen, file: file.parts },
        weights,
        buffers: vector(BUFFERS)?.unwrap_or_default(),
        constants,
    }))
}
