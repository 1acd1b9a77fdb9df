//! Encodes an update as the integers that secure aggregation masks and the coordinator sums.
//!
//! The coordinator cannot validate a masked update, so its usual checks are made here instead.

use super::{TrainError, noise_shares::join_integers, upload_privacy::privacy_error};
use algorithms::{
    Algorithm, Vectors, concatenate,
    fold::UploadMetadata,
    model_buffers::BUFFERS,
    ring::{RingError, RingVector},
    sum_format::SumFormat,
    update_range::VALUE_MAX,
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
    let loss = (!spec.pipeline().is_private()).then_some(loss);
    if let Some(packing) = spec.common_packing(algorithm, scale.length) {
        values = packing.values(&values).into();
    }
    let shapes = spec.summed_vectors(algorithm, scale.length);
    let format = spec::secure::sum_format(spec, scale.members);
    if metadata.examples > format.weight_max() {
        check_weight(spec, metadata.examples)?;
    }
    match coarsest_scalar(spec, algorithm, &format, upload, metadata) {
        Some(scalar) if scalar.is_lost() => return Err(TrainError::Training(scalar.describe(spec))),
        Some(scalar) => crate::update_warnings::warn_if_rounded(spec, &scalar),
        None => {}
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

/// The integer below which rounding can change an uploaded number by more than 1 %.
const COARSE: f64 = 50.0;

/// An uploaded number that the fixed-point sum resolves poorly.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoarseScalar {
    name: &'static str,
    /// Its magnitude in the units of the sum.
    integer: f64,
}

impl CoarseScalar {
    fn is_lost(&self) -> bool {
        self.integer <= 0.5
    }

    pub(crate) fn describe(&self, spec: &RunSpec) -> String {
        let effect = if self.is_lost() { "to zero" } else { "coarsely" };
        let remedies = [
            spec.has_narrow_sums().then_some("set `secure.bits = 64`"),
            spec.algorithm
                .is_custom()
                .then_some("multiply it by a constant in `finish`, and divide by that in `apply`"),
            spec.secure.is_some_and(|secure| secure.range.is_some()).then_some("lower `secure.range`"),
        ];
        let remedies: Vec<&str> = remedies.into_iter().flatten().collect();
        let advice = if remedies.is_empty() { "rescale the loss".to_owned() } else { remedies.join(", or ") };
        format!(
            "the number `{}` is too small for the fixed-point sum, which rounds it {effect}; {advice}",
            self.name
        )
    }
}

/// Returns the nonzero number in an upload that `format` resolves worst, if rounding it matters.
pub(crate) fn coarsest_scalar(
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    format: &SumFormat,
    upload: &Vectors,
    metadata: UploadMetadata,
) -> Option<CoarseScalar> {
    // For a model with two parameters, any uploaded vector of length 1 is a number.
    let (shapes, metadata) = (algorithm.upload(2), spec.aggregation_metadata(metadata));
    let scalars = spec.folds(algorithm).into_iter().filter_map(|fold| {
        let is_scalar = fold.from != BUFFERS && shapes.contains(&(fold.from, 1));
        let value = f64::from(upload.get(fold.from).filter(|_| is_scalar)?.first()?.abs());
        Some(CoarseScalar { name: fold.from, integer: value * format.steps_per_unit(&fold, &metadata) })
    });
    scalars
        .filter(|scalar| scalar.integer > 0.0 && scalar.integer < COARSE)
        .min_by(|a, b| a.integer.total_cmp(&b.integer))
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
