//! Loops over whole vectors.

use crate::simd::vectorised;
use std::ops::{AddAssign, Mul, MulAssign};

/// Computes `y += a · x`.
///
/// # Panics
/// If the lengths differ.
#[inline(never)]
pub fn axpy<S: Copy + Mul<Output = S> + AddAssign>(y: &mut [S], a: S, x: &[S]) {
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

/// Computes `y *= a`.
#[inline(never)]
pub fn scale<S: Copy + MulAssign>(y: &mut [S], a: S) {
    for y in y {
        *y *= a;
    }
}

/// Returns whether every element is finite. It always scans the whole slice, because an early exit would cost
/// more than it saves.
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
