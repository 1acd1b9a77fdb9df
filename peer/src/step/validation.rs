//! Applies `[update_validation]` at the sender. A receiver gets only mixed models, in which it cannot measure an update.

use super::state::StepState;
use algorithms::update_range::VALUE_MAX;
use serde::{Deserialize, Serialize};
use spec::UpdateValidationSpec;

/// What `[update_validation]` did in a peer's last step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpdateStatus {
    /// The update passed.
    Accepted,
    /// The update was rejected.
    Rejected,
    /// The peer did not train, because too many updates were rejected before.
    Quarantined,
}

impl UpdateStatus {
    /// Reads the status from the state that the step returned.
    pub fn from_state(limits: &UpdateValidationSpec, stored: Option<&[f32]>) -> Self {
        match StepState::decode(stored.unwrap_or_default()).withheld {
            0 => Self::Accepted,
            withheld if quarantine(limits, withheld - 1).is_some() => Self::Quarantined,
            _ => Self::Rejected,
        }
    }
}

/// The exponent of a power of two that bounds the elements of an update. Peers publish it, so that each one can compare
/// its update with the others' as a coordinator would. The default is that of every update with elements up to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpdateSize(u8);

impl UpdateSize {
    pub(crate) const LARGEST: Self = Self(u8::MAX);

    pub(super) fn new(magnitude: f64) -> Self {
        Self(magnitude.log2().ceil() as u8)
    }

    /// Returns the typical one of the peers' sizes.
    pub fn typical(sizes: impl IntoIterator<Item = Self>) -> Option<Self> {
        algorithms::update_range::typical_magnitude(sizes.into_iter().map(|size| size.0.into()))
            .map(|exponent| Self(exponent as u8))
    }
}

pub(super) fn largest_change(model: &[f32], end: &[f32]) -> f64 {
    largest(end.iter().zip(model).map(|(end, start)| end - start))
}

/// Returns the largest magnitude, which is infinite if a value is NaN.
fn largest(values: impl Iterator<Item = f32>) -> f64 {
    // Without their signs, floats are ordered as their bits are, and NaN is above infinity. Integers also vectorise.
    let bits = values.map(|value| value.abs().to_bits()).max().unwrap_or(0);
    f32::from_bits(bits.min(f32::INFINITY.to_bits())).into()
}

pub(super) fn outlier_reason(magnitude: f64, typical: UpdateSize, model: &[f32]) -> Option<String> {
    let reason = algorithms::update_range::outlier_reason(magnitude, 2.0_f64.powi(typical.0.into()), || {
        largest(model.iter().copied())
    })?;
    Some(format!("the update was rejected, because {reason}"))
}

/// Returns why the update from `model` to `end` is rejected whatever the other updates are, if it is.
pub(super) fn rejection(limits: &UpdateValidationSpec, model: &[f32], end: &[f32]) -> Option<String> {
    let Some(limit) = limits.max_norm else {
        return (largest(end.iter().copied()) > VALUE_MAX).then(|| format!("the update was rejected, because it has an element of magnitude above {VALUE_MAX:e} or is not finite, so \
 training has diverged; check the site's units, or lower `local.lr`"));
    };
    let changes = end.iter().zip(model).map(|(end, start)| f64::from(*end) - f64::from(*start));
    let norm = changes.map(|change| change * change).sum::<f64>().sqrt();
    (norm > limit || norm.is_nan()).then(|| {
        format!(
            "the update was rejected, because its norm of {norm:.3e} exceeds `update_validation.max_norm` = {limit}; check the \
             site's data and the learning rate"
        )
    })
}

/// Returns why a peer does not train after `withheld` consecutive rounds without an accepted update, if it does not.
pub(super) fn quarantine(limits: &UpdateValidationSpec, withheld: u32) -> Option<String> {
    let limit = limits.quarantine_after;
    (limit > 0 && withheld >= limit).then(|| {
        format!(
            "quarantined, because `update_validation.quarantine_after` = {limit} consecutive updates were rejected; \
             the peer only mixes until it is restarted"
        )
    })
}
