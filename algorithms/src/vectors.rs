//! Named flat vectors: the one currency of broadcast, upload, client state and server state.
//!
//! A scalar in an upload is a vector of length 1, and a compressed upload is words of a known number: vetting, resuming,
//! checksums and folding stay one path. A rule names the server's vectors; averages, buffers and a combiner's centre are
//! more of them, so that what is durable of a round is durable of all.

use crate::scalar::Scalar;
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
    for (y, x) in y.iter_mut().zip(x) {
        *y += a * *x;
    }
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
    let mut squares = [0.0_f64; LANES];
    let mut largest = [0.0_f32; LANES];
    let (whole, rest) = block.as_chunks::<LANES>();
    let mut look = |lane: usize, value: f32| {
        squares[lane] += f64::from(value) * f64::from(value);
        largest[lane] = if value.abs() > largest[lane] { value.abs() } else { largest[lane] };
    };
    for lanes in whole {
        for (lane, value) in lanes.iter().enumerate() {
            look(lane, *value);
        }
    }
    for (lane, value) in rest.iter().enumerate() {
        look(lane, *value);
    }
    (squares.iter().sum(), largest.iter().copied().fold(0.0, f32::max))
}

/// The named vector, or `d` zeros: an absent vector of client state is a zero one.
pub fn zeros<S: Scalar>(vectors: &Vectors<S>, name: &str, d: usize) -> Vector<S> {
    vectors.get(name).cloned().unwrap_or_else(|| Arc::new(vec![S::ZERO; d]))
}
