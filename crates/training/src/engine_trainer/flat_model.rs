//! The `flat` benchmark model.

use crate::{LocalResult, TrainJob};
use algorithms::{LocalRun, seed};
use std::sync::Arc;

/// Block size of a `flat` model. One parameter per block changes in each round.
const FLAT_BLOCK: usize = 4_096;
/// Maximum change of a `flat` model's parameter in one round.
const FLAT_CHANGE: f64 = 1e-3;

/// Simulates training of the `flat` benchmark model, which has no data and no gradient.
///
/// One parameter per block changes by a seeded amount. A round therefore costs only transfer and aggregation,
/// and every round has a new model that workers cannot take from their cache.
pub(super) fn train_flat_model(job: &TrainJob, worker: u64, mut end: Vec<f32>) -> LocalResult {
    end.clear();
    end.reserve_exact(job.model.len());
    end.extend_from_slice(&job.model);
    let key = seed::derive(job.spec.seed, "flat", &[job.round, worker]);
    for (block, values) in end.chunks_mut(FLAT_BLOCK).enumerate() {
        values[0] += (FLAT_CHANGE * seed::unit_interval(seed::mix(key ^ block as u64))) as f32;
    }
    let run = LocalRun::new(Arc::clone(&job.model), end, 1, job.lr);
    LocalResult { run, examples: 1, loss: 0.0 }
}
