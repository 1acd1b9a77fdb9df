//! Stores the weights of the candidate that a peer has accepted, in the run's folder.

use crate::{
    WorkerError,
    peer::runs::{KnownRun, unusable},
};
use platform::internal::lock;
use proto::digest::Digest;
use std::{fs, io::Write, sync::Arc};

const PREFIX: &str = "final-";

pub(super) fn store(run: &KnownRun, weights: &[f32]) -> Result<Digest, WorkerError> {
    let digest = Digest::hash_vector(weights);
    let path = run.folder.join(format!("{PREFIX}{digest}"));
    let written =
        files::replace_file(&path, files::SECRET, |out| out.write_all(bytemuck::cast_slice(weights)));
    written.map(|()| digest).map_err(|error| unusable(&path, error))
}

/// Reads and verifies stored weights. Concurrent readers share one copy.
pub(in crate::peer) fn load(run: &KnownRun, digest: Digest) -> Result<Arc<Vec<f32>>, WorkerError> {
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
