//! The integers of an update to which masks are added: what the coordinator would add up for it if it saw it.
//!
//! Nobody can vet them later, so the checks that a coordinator makes of an update without masks are made here.

use super::{TrainError, private::failed, shares::whole};
use algorithms::{Algorithm, Vectors, end_to_end, fold::UploadFacts, ring::Integers};
use privacy::{ClipNorm, Grid};
use spec::{RunSpec, SHARES};
use std::num::NonZeroU64;

/// Facts of a round that the integers of its updates depend on, the same for all members.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RoundScale {
    /// Scalars of the model.
    pub length: usize,
    /// Members of the round.
    pub members: usize,
    /// Norm to which updates are clipped, where the coordinator adds the noise.
    pub clip_norm: Option<ClipNorm>,
}

/// The integers of an upload; with them its examples and its mean `loss`, unless the run promises privacy.
///
/// # Errors
/// If a value is not finite, does not fit, or is beyond the norm.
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
    // A loss is a fact about the data, for which no noise was paid.
    let loss = Some(loss).filter(|_| spec.privacy.is_none());
    if let Some(packing) = spec.common_packing(algorithm, scale.length) {
        values = packing.values(&values).into();
    }
    let shapes = spec.summed(algorithm, scale.length);
    spec.ring(scale.members)
        .encode(&spec.folds(algorithm), &shapes, &values, &spec.fold_facts(facts), loss)
        .map_err(|error| TrainError::Training(error.to_string()))
}
