//! Turns a finished local run into what leaves the worker and what it keeps. The one place that daemons and
//! simulation share: whatever is done to an update before it is sent is done here.

use super::{TrainError, outgoing::UploadPlan};
use algorithms::{Algorithm, Finished, LocalRun, MODEL, Vectors, is_finite};
use std::sync::Arc;

/// Elements that stay in the cache from one look at them to the next.
const BLOCK: usize = 32 * 1024;

/// Upload and next client state of a local run, not packed yet. `seen` gets the upload, vector after vector,
/// block after block, while it is in the cache. Where an answer must not tell that a local run failed, one that
/// did counts as zero and leaves the state.
///
/// # Errors
/// That of the local run, or if a vector is not finite.
pub(super) fn finish(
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
        Err(TrainError::Training(_)) if protection.hides_failure() => (nothing(algorithm, down, state), 0.0),
        finished => finished?,
    };
    if let Some((own, _)) = own {
        own.blank(&mut finished.upload);
    }
    protection.close(&mut finished.upload)?;
    for (name, vector) in &finished.upload {
        for block in vector.chunks(BLOCK) {
            // `seen` comes first: a digest hides the wait for memory, which `is_finite` would not.
            seen(block);
            if !is_finite(block) {
                return Err(not_finite(name, round, lr));
            }
        }
    }
    Ok(finished)
}

fn nothing(algorithm: &dyn Algorithm, down: &Vectors, state: &Vectors) -> Finished {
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
