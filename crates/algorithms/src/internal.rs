//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

use crate::fold::{Fold, UploadMetadata, unit};
pub use crate::sum_format::SumFormat;

/// The largest element of an update after scaling.
pub const VALUE_MAX: f64 = 1e15;
/// The largest number of examples at one site.
pub const EXAMPLES_MAX: u64 = 1 << 40;

/// Returns the factor that converts the fixed-point sum of these uploads into their mean.
pub fn mean_unit(fold: &Fold, uploads: &[UploadMetadata]) -> f64 {
    unit(uploads.iter().map(|metadata| fold.weight(metadata)).sum(), fold.fraction_bits())
}
