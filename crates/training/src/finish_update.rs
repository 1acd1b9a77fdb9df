//! Turns a completed local run into an uncompressed upload and the next client state.
//!
//! The worker daemon and the simulator share this step, which includes clipping and noise.

use super::{TrainError, prepare_upload::UploadPlan};
use algorithms::{Algorithm, Finished, LocalRun, MODEL, Vectors, is_finite};
use std::sync::Arc;

/// Block size in elements, small enough to stay in the CPU cache between two passes.
const BLOCK: usize = 32 * 1024;

/// Builds the uncompressed upload and the next client state from a local run.
///
/// `seen` is called with each block of each vector while the block is in the CPU cache. If the privacy
/// mechanism must hide failures, a failed run becomes a zero update and the state is unchanged.
///
/// # Errors
/// Returns the local run's error, or fails if a vector is not finite.
pub(super) fn finish_update(
    algorithm: &dyn Algorithm,
    trained: Result<LocalRun, TrainError>,
    down: &Vectors,
    state: &Vectors,
    plan: &UploadPlan<'_>,
    seen: &mut dyn FnMut(&[f32]),
) -> Result<Finished, TrainError> {
    let UploadPlan { round, protection, own, .. } = *plan;
    let finished = trained.and_then(|run| {
        let lr = run.lr;
        let finished = algorithm.finish(run, down, state);
        all_finite(&finished.next, round, lr).map(|()| (finished, lr))
    });
    let (mut finished, lr) = match finished {
        Err(TrainError::Training(_)) if protection.hides_failure() => {
            (zero_update(algorithm, down, state), 0.0)
        }
        finished => finished?,
    };
    if let Some((own, _)) = own {
        own.zero_personal(&mut finished.upload);
    }
    protection.apply(&mut finished.upload)?;
    for (name, vector) in &finished.upload {
        for block in vector.chunks(BLOCK) {
            // Call `seen` first, because hashing hides the memory latency and `is_finite` would not.
            seen(block);
            if !is_finite(block) {
                return Err(not_finite(name, round, lr));
            }
        }
    }
    Ok(finished)
}

fn zero_update(algorithm: &dyn Algorithm, down: &Vectors, state: &Vectors) -> Finished {
    let zero = |(name, length): (&str, usize)| (name.to_owned(), Arc::new(vec![0.0; length]));
    let upload = algorithm.upload(down[MODEL].len()).into_iter().map(zero).collect();
    Finished { upload, next: state.clone() }
}

fn all_finite(vectors: &Vectors, round: u64, lr: f32) -> Result<(), TrainError> {
    let bad = vectors.iter().find(|(_, vector)| !is_finite(vector));
    bad.map_or(Ok(()), |(name, _)| Err(not_finite(name, round, lr)))
}

fn not_finite(name: &str, round: u64, lr: f32) -> TrainError {
    TrainError::Training(format!("vector `{name}` of round {round} is not finite (learning rate {lr})"))
}
