//! Encodes an update as the integers that secure aggregation masks and the coordinator sums.
//!
//! The coordinator cannot validate a masked update, so its usual checks are made here instead.

use super::{TrainError, noise_shares::join_integers, upload_privacy::privacy_error};
use algorithms::internal::VALUE_MAX;
use algorithms::{
    Algorithm, Vectors, concatenate,
    fold::UploadMetadata,
    ring::{RingError, RingVector},
};
use privacy::{ClipNorm, QuantisationGrid};
use spec::{RunSpec, SHARES, limits::RANGE_ADVICE};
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

/// Returns the 64-bit integers of which the answer to an analysis already consists.
pub fn answer_integers(upload: &Vectors) -> RingVector {
    RingVector::Wide(bytemuck::pod_collect_to_vec(&concatenate(upload)))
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
    metadata: UploadMetadata,
    loss: f64,
) -> Result<RingVector, TrainError> {
    if let Some(shares) = upload.get(SHARES).filter(|_| spec.has_noise_shares()) {
        let shares = join_integers(shares);
        return Ok(if spec.has_narrow_sums() {
            RingVector::Narrow(shares.map(|share| share as i32).collect())
        } else {
            RingVector::Wide(shares.collect())
        });
    }
    if spec.pipeline().is_analysis() {
        return Ok(answer_integers(upload));
    }
    let mut values = concatenate(upload);
    if let Some(norm) = scale.clip_norm {
        let dimensions = NonZeroU64::new(values.len() as u64).unwrap_or(NonZeroU64::MIN);
        let mut quanta = vec![0; values.len()];
        QuantisationGrid::new(norm, dimensions)
            .map_err(privacy_error)?
            .add(&mut quanta, &values)
            .map_err(privacy_error)?;
        return Ok(RingVector::Wide(quanta));
    }
    // The loss depends on the data and is not covered by the privacy budget.
    let loss = Some(loss).filter(|_| !spec.pipeline().is_private());
    if let Some(packing) = spec.common_packing(algorithm, scale.length) {
        values = packing.values(&values).into();
    }
    let shapes = spec.summed_vectors(algorithm, scale.length);
    let format = spec::internal::sum_format(spec, scale.members);
    if metadata.examples > format.weight_max() {
        check_weight(spec, metadata.examples)?;
    }
    format
        .encode(&spec.folds(algorithm), &shapes, &values, &spec.aggregation_metadata(metadata), loss)
        .map_err(|error| match error {
            RingError::Range { name, magnitude } => {
                TrainError::Training(range_advice(spec, &name, magnitude))
            }
            other => TrainError::Training(other.to_string()),
        })
}

/// Handles a site that is too large for the sum. A run with 32 bits asks for the cap, and its summary states it.
fn check_weight(spec: &RunSpec, examples: u64) -> Result<(), TrainError> {
    if spec.has_narrow_sums() {
        crate::update_warnings::warn_if_capped(spec);
        return Ok(());
    }
    Err(TrainError::Training(format!(
        "this site has more examples than the masked sum can weight; set `secure.weight = {}` in the run file",
        examples.next_power_of_two()
    )))
}

/// Names a range with room for later rounds. It is a power of 16, which reveals little about the update.
fn range_advice(spec: &RunSpec, vector: &str, magnitude: f64) -> String {
    let enough = 16.0_f64.powi(((2.0 * magnitude).log2() / 4.0).ceil() as i32);
    let problem = format!("`{vector}` has an element that is too large for the masked sum");
    if enough > VALUE_MAX {
        return format!("{problem}; {RANGE_ADVICE}");
    }
    let bits = if spec.has_narrow_sums() { "`secure.bits = 64` and " } else { "" };
    format!("{problem}; set {bits}`secure.range = {enough}` in the run file, or {RANGE_ADVICE}")
}
