//! Named flat vectors, the common format of downloads, uploads, client state and server state.
//!
//! A scalar in an upload is a vector of length 1, and a compressed upload is a vector of known length.
//! Validation, resumption, checksums and accumulation therefore need only one code path. Model averages,
//! buffers and a combiner's centre are stored alongside the algorithm's server vectors, so they are all
//! persisted together.

use crate::scalar::Scalar;
use kernels::simd::vectorised;
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

/// A flat vector that can be shared without copying.
pub type Vector<S = f32> = Arc<Vec<S>>;

/// Named vectors, in name order, so that iteration never depends on hashing.
pub type Vectors<S = f32> = BTreeMap<String, Vector<S>>;

/// Name of the model among the server vectors.
pub const MODEL: &str = "w";

/// Concatenates the vectors in name order. A single vector is borrowed, not copied.
pub fn concatenate(vectors: &Vectors) -> Cow<'_, [f32]> {
    let mut all = vectors.values();
    match (all.next(), all.next()) {
        (Some(only), None) => Cow::Borrowed(only),
        _ => vectors.values().flat_map(|vector| vector.iter().copied()).collect(),
    }
}

/// Returns the sum of squares and the largest magnitude. The sum is not finite if any element is not finite.
pub fn squares_and_largest(block: &[f32]) -> (f64, f32) {
    const LANES: usize = 16;
    let (whole, rest) = block.as_chunks::<LANES>();
    vectorised(
        #[inline(always)]
        || {
            let mut squares = [0.0_f64; LANES];
            let mut largest = [0.0_f32; LANES];
            // Separate loops for the `f64` and `f32` lanes keep both arrays in registers.
            for values in whole {
                for lane in 0..LANES {
                    squares[lane] += f64::from(values[lane]) * f64::from(values[lane]);
                }
                for lane in 0..LANES {
                    largest[lane] = larger(largest[lane], values[lane]);
                }
            }
            for (lane, value) in rest.iter().enumerate() {
                squares[lane] += f64::from(*value) * f64::from(*value);
                largest[lane] = larger(largest[lane], *value);
            }
            (squares.iter().sum(), largest.iter().copied().fold(0.0, f32::max))
        },
    )
}

#[inline]
fn larger(largest: f32, value: f32) -> f32 {
    if value.abs() > largest { value.abs() } else { largest }
}

/// Returns the vector called `name`, or `d` zeros if it is absent. Missing client state counts as zero.
pub fn zeros<S: Scalar>(vectors: &Vectors<S>, name: &str, d: usize) -> Vector<S> {
    vectors.get(name).cloned().unwrap_or_else(|| Arc::new(vec![S::ZERO; d]))
}
