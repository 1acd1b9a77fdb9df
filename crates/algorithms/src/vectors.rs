//! Named flat vectors: the one currency of broadcast, upload, client state and server state.
//!
//! A scalar in an upload is a vector of length 1, and a compressed upload is words of a known number: vetting, resuming,
//! checksums and folding stay one path. A rule names the server's vectors; averages, buffers and a combiner's centre are
//! more of them, so that what is durable of a round is durable of all.

use crate::scalar::Scalar;
use simd::vectorised;
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

/// One flat vector of `d` scalars, shared without a copy.
pub type Vector<S = f32> = Arc<Vec<S>>;

/// Named vectors, in name order, so that iteration never depends on hashing.
pub type Vectors<S = f32> = BTreeMap<String, Vector<S>>;

/// The name of the model itself among a server's vectors.
pub const MODEL: &str = "w";

/// All vectors in one, in name order; a single one is not copied.
pub fn end_to_end(vectors: &Vectors) -> Cow<'_, [f32]> {
    let mut all = vectors.values();
    match (all.next(), all.next()) {
        (Some(only), None) => Cow::Borrowed(only),
        _ => vectors.values().flat_map(|vector| vector.iter().copied()).collect(),
    }
}

/// `y += a · x`.
///
/// # Panics
/// If the lengths differ: vectors of one run always have the model's length.
#[inline(never)]
pub fn axpy<S: Scalar>(y: &mut [S], a: S, x: &[S]) {
    assert_eq!(y.len(), x.len(), "axpy: lengths differ");
    vectorised(
        #[inline(always)]
        || {
            for (y, x) in y.iter_mut().zip(x) {
                *y += a * *x;
            }
        },
    );
}

/// `y *= a`.
#[inline(never)]
pub fn scale<S: Scalar>(y: &mut [S], a: S) {
    for y in y {
        *y *= a;
    }
}

/// Sum of squares and largest magnitude; the sum is not finite if an element is not.
pub fn squares_and_largest(block: &[f32]) -> (f64, f32) {
    const LANES: usize = 16;
    let (whole, rest) = block.as_chunks::<LANES>();
    vectorised(
        #[inline(always)]
        || {
            let mut squares = [0.0_f64; LANES];
            let mut largest = [0.0_f32; LANES];
            // A loop for each width of lanes keeps both in registers.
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

/// Tells whether no element is infinite or not a number. An early end would cost more than it saves.
pub fn is_finite(values: &[f32]) -> bool {
    let magnitude = |value: &f32| value.to_bits() & (u32::MAX >> 1);
    let largest = vectorised(
        #[inline(always)]
        || {
            let mut largest = 0;
            for value in values {
                largest = magnitude(value).max(largest);
            }
            largest
        },
    );
    largest < f32::INFINITY.to_bits()
}

/// The named vector, or `d` zeros: an absent vector of client state is a zero one.
pub fn zeros<S: Scalar>(vectors: &Vectors<S>, name: &str, d: usize) -> Vector<S> {
    vectors.get(name).cloned().unwrap_or_else(|| Arc::new(vec![S::ZERO; d]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_element_that_is_not_finite_is_found_anywhere() {
        let mut values = [f32::MAX, f32::MIN, -0.0, 1e-44].repeat(19);
        assert!(is_finite(&values) && is_finite(&[]));
        for at in 0..values.len() {
            for bad in [f32::INFINITY, f32::NEG_INFINITY, f32::NAN, -f32::NAN] {
                let good = std::mem::replace(&mut values[at], bad);
                assert!(!is_finite(&values), "{bad} at {at}");
                values[at] = good;
            }
        }
    }
}
