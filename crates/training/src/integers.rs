//! Encodes an update as the integers that secure aggregation masks and the coordinator sums.
//!
//! The coordinator cannot validate a masked update, so its usual checks are made here instead.

use super::{TrainError, private::failed, shares::whole};
use algorithms::{Algorithm, Vectors, end_to_end, fold::UploadFacts, ring::Integers};
use privacy::{ClipNorm, Grid};
use spec::{RunSpec, SHARES};
use std::num::NonZeroU64;

/// Round parameters that determine the integer encoding. They are the same for all members.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RoundScale {
    /// Number of model parameters.
    pub length: usize,
    /// Number of clients in the round.
    pub members: usize,
    /// Clipping norm of updates, in runs where the coordinator adds the noise.
    pub clip_norm: Option<ClipNorm>,
}

/// Encodes an upload as integers. In a non-private run, the encoding includes the example count and the mean
/// `loss`.
///
/// # Errors
/// Fails if a value is not finite or out of range, or if the update exceeds the clipping norm.
pub fn integers(
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    scale: RoundScale,
    upload: &Vectors,
    facts: UploadFacts,
    loss: f64,
) -> Result<Integers, TrainError> {
    if let Some(shares) = upload.get(SHARES).filter(|_| spec.has_shares()) {
        let shares = whole(shares);
        return Ok(if spec.has_narrow_sums() {
            Integers::Narrow(shares.map(|share| share as i32).collect())
        } else {
            Integers::Wide(shares.collect())
        });
    }
    let mut values = end_to_end(upload);
    if let Some(norm) = scale.clip_norm {
        let dimensions = NonZeroU64::new(values.len() as u64).unwrap_or(NonZeroU64::MIN);
        let mut quanta = vec![0; values.len()];
        Grid::new(norm, dimensions).map_err(failed)?.add(&mut quanta, &values).map_err(failed)?;
        return Ok(Integers::Wide(quanta));
    }
    // The loss depends on the data and is not covered by the privacy budget.
    let loss = Some(loss).filter(|_| spec.privacy.is_none());
    if let Some(packing) = spec.common_packing(algorithm, scale.length) {
        values = packing.values(&values).into();
    }
    let shapes = spec.summed(algorithm, scale.length);
    spec.ring(scale.members)
        .encode(&spec.folds(algorithm), &shapes, &values, &spec.fold_facts(facts), loss)
        .map_err(|error| TrainError::Training(error.to_string()))
}
