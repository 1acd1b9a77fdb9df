//! The range of an update's values: what a fixed-point sum can hold, and what is rejected as an outlier.

use crate::fold::{ELEMENT_MAX, Fold, UploadMetadata, WEIGHT_MAX, unit};

/// The largest element of an update after scaling.
pub const VALUE_MAX: f64 = 1e15;

/// The largest number of examples at one site.
pub const EXAMPLES_MAX: u64 = 1 << 40;

/// Returns the factor that converts the fixed-point sum of these uploads into their mean.
pub fn mean_unit(fold: &Fold, uploads: &[UploadMetadata]) -> f64 {
    unit(uploads.iter().map(|metadata| fold.weight(metadata)).sum(), fold.fraction_bits())
}

/// Returns whether an update can enter a fixed-point sum. `magnitude` is its largest element after scaling.
pub fn fits_fixed_point(metadata: &UploadMetadata, magnitude: f64) -> bool {
    magnitude <= ELEMENT_MAX && metadata.examples <= WEIGHT_MAX
}

/// Returns the largest factor by which a mean scales the vector `name`.
pub fn largest_factor(folds: &[Fold], name: &str, metadata: &UploadMetadata) -> f64 {
    folds.iter().filter(|fold| fold.from == name).map(|fold| fold.factor(metadata)).fold(0.0, f64::max)
}

/// How many times larger than the typical update and the model an outlier is.
const OUTLIER_RATIO: f64 = 100.0;

/// Returns the typical one among the largest elements of the sites' updates. For an update in the upper half, this is
/// the upper median of the others.
pub fn typical_magnitude(magnitudes: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = magnitudes.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}

/// Returns why an update whose largest element is `magnitude` is rejected by default, if it is. `model` returns the
/// model's largest weight, and is rarely called.
///
/// No size is wrong in itself: a model may predict prices. An update is rejected only if it exceeds the fixed-point range
/// and neither the typical update nor the model comes close to it.
pub fn outlier_reason(magnitude: f64, typical: f64, model: impl FnOnce() -> f64) -> Option<String> {
    let is_outlier =
        magnitude > ELEMENT_MAX.max(OUTLIER_RATIO * typical) && magnitude > OUTLIER_RATIO * model();
    is_outlier.then(|| {
        format!(
            "it has an element of magnitude {magnitude:.4e}, over {OUTLIER_RATIO} times those of the model and of most other \
             updates; check the site's units, or set `update_validation.max_norm` to accept updates up to that norm"
        )
    })
}
