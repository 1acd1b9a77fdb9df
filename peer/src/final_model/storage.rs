//! Stores the weights of the candidate that a peer has accepted, in the run's folder.

use super::RunResult;
use crate::runs::{KnownRun, unusable};
use platform::{files, sync::lock};
use proto::{digest::Digest, model_file, v1::ExportHeader};
use site::WorkerError;
use std::{fs, io::Write, sync::Arc};

const PREFIX: &str = "final-";
/// The file with the encoded `ExportHeader` of the final model. Older releases wrote none.
const HEADER: &str = "model-header";

pub(crate) fn store(run: &KnownRun, weights: &[f32]) -> Result<Digest, WorkerError> {
    let digest = Digest::hash_vector(weights);
    let path = run.folder.join(format!("{PREFIX}{digest}"));
    let written =
        files::replace_file(&path, files::SECRET, |out| out.write_all(bytemuck::cast_slice(weights)));
    written.map(|()| digest).map_err(|error| unusable(&path, error))
}

/// Reads and verifies stored weights. Concurrent readers share one copy.
pub(crate) fn load(run: &KnownRun, digest: Digest) -> Result<Arc<Vec<f32>>, WorkerError> {
    let mut served = lock(&run.served);
    if let Some(weights) =
        served.as_ref().filter(|(of, _)| *of == digest).and_then(|(_, weights)| weights.upgrade())
    {
        return Ok(weights);
    }
    let path = run.folder.join(format!("{PREFIX}{digest}"));
    let bytes = fs::read(&path).map_err(|error| unusable(&path, error))?;
    let weights: Arc<Vec<f32>> =
        Arc::new(bytes.as_chunks::<4>().0.iter().copied().map(f32::from_le_bytes).collect());
    if Digest::hash_vector(&weights) != digest {
        return Err(unusable(&path, "it is damaged; copy it from another member"));
    }
    *served = Some((digest, Arc::downgrade(&weights)));
    Ok(weights)
}

/// Deletes the candidates that did not become the final model.
pub(super) fn remove_others(run: &KnownRun, digest: Digest) {
    for entry in fs::read_dir(&run.folder).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().strip_prefix(PREFIX).is_some_and(|of| of != digest.to_string())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

pub(super) fn store_header(run: &KnownRun, header: &ExportHeader) -> Result<(), WorkerError> {
    let path = run.folder.join(HEADER);
    files::replace_file(&path, files::SECRET, |out| out.write_all(&model_file::encode_header(header)))
        .map_err(|error| unusable(&path, error))
}

pub(crate) fn load_header(run: &KnownRun) -> Option<ExportHeader> {
    model_file::decode_header(&fs::read(run.folder.join(HEADER)).ok()?)
}

/// Returns the weights of a finished run's final model.
pub(crate) fn load_final(run: &KnownRun) -> Result<Arc<Vec<f32>>, WorkerError> {
    let result: RunResult =
        run.read(RunResult::FILE)?.ok_or_else(|| unusable(&run.folder, "the run has no result"))?;
    load(run, result.model.digest)
}
