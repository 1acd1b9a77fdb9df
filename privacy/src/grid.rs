//! The quantisation grid that turns contributions into integers. Sums on the grid are exact, and the norm
//! bound is checked in integers, so rounding cannot exceed it.
//!
//! The grid step, or *quantum*, is a power of two, and each element has at most 2^23 quanta. A quantised
//! contribution is therefore exactly representable in `f32` and needs no special wire format. The receiver
//! can check that it is on the grid and within the bound.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::{ClipNorm, NoiseMultiplier, NotFinite, ParameterError, parameters::require};
use kernels::simd::vectorised;

/// The clipping norm spans at least 2^16 quanta.
const LEAST_BITS: i32 = 16;
/// Elements stay below 2^23 quanta, so they fit the significand of an `f32`.
const MOST_BITS: i32 = 23;

/// The quantisation grid and norm bound of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawGrid")]
pub struct QuantisationGrid {
    /// Base-2 logarithm of the quantum.
    exponent: i32,
    /// Largest L2 norm of a contribution, in quanta.
    sensitivity: NonZeroU64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGrid {
    exponent: i32,
    sensitivity: NonZeroU64,
}

impl TryFrom<RawGrid> for QuantisationGrid {
    type Error = ParameterError;

    fn try_from(raw: RawGrid) -> Result<Self, ParameterError> {
        let norm = raw.sensitivity.get() as f64 * exp2(raw.exponent);
        require((-90..=66).contains(&raw.exponent), "exponent", f64::from(raw.exponent), "from -90 to 66")?;
        require(
            raw.sensitivity.get() < 1 << MOST_BITS && ClipNorm::new(norm).is_ok(),
            "sensitivity",
            raw.sensitivity.get() as f64,
            "a number below 2^23 whose product with the quantum is a norm",
        )?;
        Ok(Self { exponent: raw.exponent, sensitivity: raw.sensitivity })
    }
}

/// Why a vector is not a valid quantised contribution.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum OffGridError {
    /// An element is NaN or infinite.
    #[error(transparent)]
    NotFinite(#[from] NotFinite),
    /// An element is not a multiple of the quantum, or exceeds the norm bound by itself.
    #[error(
        "element {index} is {value}, expected a multiple of the grid's quantum 2^{exponent} within the norm"
    )]
    Between {
        /// Index of the element.
        index: usize,
        /// Value of the element.
        value: f32,
        /// Base-2 logarithm of the quantum.
        exponent: i32,
    },
    /// The vector's L2 norm exceeds the bound.
    #[error("the squared norm is {square} quanta, expected at most {most}")]
    TooLong {
        /// Sum of squared elements, in squared quanta.
        square: u128,
        /// The square of the bound, in squared quanta.
        most: u128,
    },
}

fn exp2(exponent: i32) -> f64 {
    2.0_f64.powi(exponent)
}

impl QuantisationGrid {
    /// Creates a grid for contributions with `dimensions` elements and an L2 norm of at most `norm`.
    ///
    /// The norm spans at least `16·√dimensions` quanta, as far as `f32` allows. Rounding errors are then
    /// small even if the norm is spread evenly over all elements.
    ///
    /// # Errors
    /// Fails if no quantum fits the norm, which cannot happen within the bounds of [`ClipNorm`].
    pub fn new(norm: ClipNorm, dimensions: NonZeroU64) -> Result<Self, ParameterError> {
        let spread = 16.0 * (dimensions.get() as f64).sqrt();
        let bits = (spread.log2().ceil() as i32).clamp(LEAST_BITS, MOST_BITS - 1);
        let exponent = norm.get().log2().floor() as i32 - bits;
        let quanta = (norm.get() / exp2(exponent)).floor() as u64;
        let most = (1 << MOST_BITS) - 1;
        let sensitivity = NonZeroU64::new(quanta.min(most)).ok_or(ParameterError {
            parameter: "clip_norm",
            value: norm.get(),
            expected: "a norm of at least one quantum",
        })?;
        Ok(Self { exponent, sensitivity })
    }

    /// Returns the grid step, a power of two.
    pub fn quantum(self) -> f64 {
        exp2(self.exponent)
    }

    /// Returns the base-2 logarithm of the quantum.
    pub fn exponent(self) -> i32 {
        self.exponent
    }

    /// Returns the maximum L2 norm of a contribution, in quanta. This is the exact sensitivity of the integer
    /// sum when one contribution is added, removed or zeroed.
    pub fn sensitivity(self) -> NonZeroU64 {
        self.sensitivity
    }

    /// Returns the effective clipping norm, which never exceeds the norm that the grid was created for.
    pub fn norm(self) -> f64 {
        self.sensitivity.get() as f64 * self.quantum()
    }

    /// Returns the smallest integer variance, in squared quanta, that achieves the noise multiplier.
    ///
    /// # Errors
    /// Fails if the variance exceeds the sampler's limit of 2^60.
    pub fn variance(self, noise: NoiseMultiplier) -> Result<NonZeroU64, ParameterError> {
        whole_variance(noise.get() * self.sensitivity.get() as f64, noise)
    }

    /// Returns the noise variance for a sum that was computed in floating point and then rounded to the grid.
    ///
    /// Rounding `dimensions` elements increases the sensitivity by up to `√dimensions` quanta. `slack` is the
    /// error of the floating-point sum itself, relative to the norm (see [`float_slack`]).
    ///
    /// # Errors
    /// Fails in the same case as [`Self::variance`].
    pub fn loose_variance(
        self,
        noise: NoiseMultiplier,
        dimensions: NonZeroU64,
        slack: f64,
    ) -> Result<NonZeroU64, ParameterError> {
        let exact = self.sensitivity.get() as f64 * (1.0 + slack.max(0.0));
        whole_variance(noise.get() * (exact + (dimensions.get() as f64).sqrt()), noise)
    }

    /// Clips the concatenation of `parts` to the norm bound and rounds it to the grid, in place. Returns the
    /// scale factor in (0, 1] that was applied before rounding.
    ///
    /// Pass everything that one client uploads in a single call, because vectors that are clipped separately
    /// must be accounted for separately. The result's norm is checked in integers, so it never exceeds the
    /// bound.
    ///
    /// # Errors
    /// Fails, changing nothing, if an element is not finite.
    pub fn clip(self, parts: &mut [&mut [f32]]) -> Result<f64, NotFinite> {
        self.clip_to(self.sensitivity, parts)
    }

    /// Returns the bound in quanta for each of `groups` separately clipped groups of elements. It is `norm /
    /// √groups`, so that their concatenation stays within the norm.
    pub fn share(self, groups: NonZeroU64) -> NonZeroU64 {
        let square = u128::from(self.sensitivity.get()).pow(2);
        let mut share = (self.sensitivity.get() as f64 / (groups.get() as f64).sqrt()) as u64;
        while share > 1 && u128::from(share).pow(2) * u128::from(groups.get()) > square {
            share -= 1;
        }
        NonZeroU64::new(share).unwrap_or(NonZeroU64::MIN)
    }

    /// Clips and rounds a vector like [`Self::clip`], but to a norm of `quanta`.
    ///
    /// # Errors
    /// Fails, changing nothing, if an element is not finite.
    pub fn clip_to(self, quanta: NonZeroU64, parts: &mut [&mut [f32]]) -> Result<f64, NotFinite> {
        let bound = quanta.get() as f64 * self.quantum();
        let mut before = 0;
        for part in parts.iter() {
            if let Some(index) = part.iter().position(|x| !x.is_finite()) {
                return Err(NotFinite { index: before + index });
            }
            before += part.len();
        }
        let norm = parts.iter().map(|part| crate::clip::l2_norm(part).powi(2)).sum::<f64>().sqrt();
        // Aim slightly below the bound, so that floating-point error alone does not fail the first attempt.
        let mut factor = (bound * (1.0 - 1.0 / 1_048_576.0) / norm).min(1.0);
        let most = u128::from(quanta.get()).pow(2);
        let mut step = 1.0 / 65_536.0;
        while parts.iter().map(|part| self.square(part, factor)).sum::<u128>() > most {
            factor *= 1.0 - step;
            step = (2.0 * step).min(0.5);
        }
        for x in parts.iter_mut().flat_map(|part| part.iter_mut()) {
            *x = (self.round(*x, factor) as f64 * self.quantum()) as f32;
        }
        Ok(factor)
    }

    /// Adds a clipped vector to `sum`, which is in quanta.
    ///
    /// # Errors
    /// Fails, adding nothing, if the vector is off the grid or exceeds the norm bound.
    ///
    /// # Panics
    /// Panics if the lengths differ.
    pub fn add(self, sum: &mut [i64], x: &[f32]) -> Result<(), OffGridError> {
        assert_eq!(sum.len(), x.len(), "grid: lengths differ");
        self.check(&[x])?;
        for (sum, x) in sum.iter_mut().zip(x) {
            *sum += self.round(*x, 1.0);
        }
        Ok(())
    }

    /// Checks that the concatenation of `parts` is on the grid and within the norm bound.
    ///
    /// # Errors
    /// Reports the first invalid element, or the excessive norm.
    pub fn check(self, parts: &[&[f32]]) -> Result<(), OffGridError> {
        let inverse = exp2(-self.exponent);
        let exponent = self.exponent;
        let mut square = 0_u128;
        let mut before = 0;
        for part in parts {
            for (index, value) in part.iter().copied().enumerate() {
                let index = before + index;
                let quanta = f64::from(value) * inverse;
                if !quanta.is_finite() {
                    return Err(NotFinite { index }.into());
                }
                if quanta.fract() != 0.0 || quanta.abs() > self.sensitivity.get() as f64 {
                    return Err(OffGridError::Between { index, value, exponent });
                }
                square += u128::from((quanta.abs() as u64).pow(2));
            }
            before += part.len();
        }
        let most = u128::from(self.sensitivity.get()).pow(2);
        if square > most { Err(OffGridError::TooLong { square, most }) } else { Ok(()) }
    }

    /// Rounds a floating-point sum to quanta.
    ///
    /// # Errors
    /// Fails if an element is not finite or exceeds 2^60 quanta.
    pub fn round_sum(self, sum: &[f32]) -> Result<Vec<i64>, NotFinite> {
        let inverse = exp2(-self.exponent);
        let one = |(index, x): (usize, &f32)| {
            let quanta = (f64::from(*x) * inverse).round_ties_even();
            if quanta.abs() <= exp2(60) { Ok(quanta as i64) } else { Err(NotFinite { index }) }
        };
        sum.iter().enumerate().map(one).collect()
    }

    /// Rounds the element-wise sum of `last` and the optional `before` to quanta, saturating at ±2^50.
    ///
    /// # Panics
    /// Panics if the lengths differ.
    pub fn round_sums(self, before: Option<&[f64]>, last: &[f32], quanta: &mut [i64]) {
        let inverse = exp2(-self.exponent);
        assert_eq!(last.len(), quanta.len(), "grid: lengths differ");
        match before {
            None => quanta.iter_mut().zip(last).for_each(|(q, x)| *q = nearest(f64::from(*x) * inverse)),
            Some(before) => {
                assert_eq!(before.len(), quanta.len(), "grid: lengths differ");
                let sums = before.iter().zip(last).map(|(sum, x)| sum + f64::from(*x));
                quanta.iter_mut().zip(sums).for_each(|(q, x)| *q = nearest(x * inverse));
            }
        }
    }

    /// Rounds sums like [`Self::round_sums`], adds `noise`, and converts the result like [`Self::values`].
    ///
    /// # Panics
    /// Panics if the lengths differ, except that `noise` may be longer.
    pub fn add_noise_to_sums(
        self,
        before: Option<&[f64]>,
        last: &[f32],
        noise: &[i32],
        unit: f64,
        values: &mut [f32],
    ) {
        let inverse = exp2(-self.exponent);
        let noise = &noise[..values.len()];
        assert_eq!(last.len(), values.len(), "grid: lengths differ");
        let scales = [inverse, unit];
        match before {
            None => vectorised(
                #[inline(always)]
                move || noised(values, last.iter().map(|x| f64::from(*x)), noise, scales),
            ),
            Some(before) => {
                assert_eq!(before.len(), values.len(), "grid: lengths differ");
                vectorised(
                    #[inline(always)]
                    move || {
                        let sums = before.iter().zip(last).map(|(sum, x)| sum + f64::from(*x));
                        noised(values, sums, noise, scales);
                    },
                );
            }
        }
    }

    /// Converts quanta to floats by multiplying with `unit`. Magnitudes must be below 2^51.
    pub fn values(quanta: &[i64], unit: f64, values: &mut [f32]) {
        let value =
            |q: i64| f64::from_bits(ROUNDING_OFFSET.to_bits().wrapping_add(q as u64)) - ROUNDING_OFFSET;
        values.iter_mut().zip(quanta).for_each(|(x, q)| *x = (value(*q) * unit) as f32);
    }

    fn round(self, x: f32, factor: f64) -> i64 {
        (f64::from(x) * factor * exp2(-self.exponent)).round_ties_even() as i64
    }

    fn square(self, part: &[f32], factor: f64) -> u128 {
        // A sum of 2^16 squares, each at most 2^46, fits in 64 bits.
        let block = |block: &[f32]| {
            block
                .iter()
                .map(|x| self.round(*x, factor).unsigned_abs().min(1 << MOST_BITS).pow(2))
                .sum::<u64>()
        };
        part.chunks(1 << 16).map(|x| u128::from(block(x))).sum()
    }
}

/// At this magnitude the last bit of an `f64` is worth 1, so adding it rounds to the nearest integer, with
/// ties to even. Every processor can vectorise that addition, but few can vectorise the conversion to `i64`.
const ROUNDING_OFFSET: f64 = 1.5 * 4_503_599_627_370_496.0;

fn nearest(x: f64) -> i64 {
    let bounded = x.clamp(-exp2(50), exp2(50));
    (bounded + ROUNDING_OFFSET).to_bits().wrapping_sub(ROUNDING_OFFSET.to_bits()) as i64
}

/// Rounds `sums` to quanta, adds `noise`, and scales the result by `unit`.
#[inline(always)]
#[allow(clippy::inline_always, reason = "must be inlined to use the caller's CPU features")]
#[allow(clippy::manual_clamp, reason = "unlike `clamp`, this replaces NaN with a bound")]
fn noised(values: &mut [f32], sums: impl Iterator<Item = f64>, noise: &[i32], scales: [f64; 2]) {
    const MOST: f64 = (1_u64 << 50) as f64;
    // Copy the scales into locals, so that the compiler need not reload them after each store.
    let [inverse, unit] = scales;
    for ((value, sum), noise) in values.iter_mut().zip(sums).zip(noise) {
        // Both terms are integers and their sum is below 2^51, so the addition is exact.
        let quanta = (sum * inverse).max(-MOST).min(MOST) + ROUNDING_OFFSET - ROUNDING_OFFSET;
        *value = ((quanta + f64::from(*noise)) * unit) as f32;
    }
}

fn whole_variance(deviation: f64, noise: NoiseMultiplier) -> Result<NonZeroU64, ParameterError> {
    // Inflate by more than the rounding error of the product.
    let variance = (deviation * deviation * (1.0 + 1e-15)).ceil().max(1.0);
    require(
        variance <= exp2(60),
        "noise_multiplier",
        noise.get(),
        "a multiplier whose noise has at most 2^30 quanta of the grid",
    )?;
    Ok(NonZeroU64::new(variance as u64).unwrap_or(NonZeroU64::MIN))
}

/// Bounds the rounding error in the difference of two `f32` sums of `terms` vectors, relative to the norm
/// bound of one vector.
///
/// The bound is `2·n·γ_n` with `γ_n = nu/(1 − nu)` and `u = 2⁻²⁴`, for any summation order (Higham 2002,
/// section 4.2). Using n = `terms` + 2 also covers terms that are first scaled by a rounded factor.
pub fn float_slack(terms: u64) -> f64 {
    let n = terms as f64 + 2.0;
    let gamma = n * exp2(-24) / (1.0 - (n * exp2(-24)).min(0.5));
    2.0 * n * gamma
}

/// Like [`float_slack`], but for `f32` sums of at most `group` terms that are then added in `f64`:
/// `2·n·γ_group`.
pub fn grouped_float_slack(terms: u64, group: u64) -> f64 {
    let unit = group as f64 + 2.0;
    let gamma = unit * exp2(-24) / (1.0 - (unit * exp2(-24)).min(0.5));
    2.0 * (terms as f64 + 2.0) * gamma
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn grid(norm: f64, dimensions: u64) -> QuantisationGrid {
        QuantisationGrid::new(ClipNorm::new(norm).unwrap(), NonZeroU64::new(dimensions).unwrap()).unwrap()
    }

    #[test]
    fn the_grid_is_finer_for_more_dimensions() {
        let small = grid(1.0, 10);
        assert_eq!((small.exponent(), small.sensitivity().get()), (-16, 1 << 16));
        let large = grid(1.0, 100_000_000);
        assert_eq!((large.exponent(), large.sensitivity().get()), (-18, 1 << 18));
        let odd = grid(0.7, 10);
        assert!(odd.norm() <= 0.7 && odd.norm() > 0.7 * (1.0 - 2.0_f64.powi(-16)), "{odd:?}");
        for norm in [1e-20, 3.3, 1e20] {
            assert!(grid(norm, 5).norm() <= norm && grid(norm, u64::MAX).norm() > 0.9 * norm);
        }
    }

    #[test]
    fn noise_is_never_less_than_asked_for() {
        for (norm, z) in [(1.0, 1.0), (0.7, 1.1), (3.0, 0.001), (2.5, 73.0)] {
            let grid = grid(norm, 1000);
            let variance = grid.variance(NoiseMultiplier::new(z).unwrap()).unwrap().get() as f64;
            let deviation = variance.sqrt() / grid.sensitivity().get() as f64;
            assert!(deviation >= z * (1.0 - 1e-15) && deviation < z * 1.001, "{z} {deviation}");
        }
        let message = grid(1.0, 1).variance(NoiseMultiplier::new(1e8).unwrap()).unwrap_err().to_string();
        assert!(message.contains("at most 2^30 quanta"), "{message}");
        let loose = grid(1.0, 10_000).loose_variance(
            NoiseMultiplier::new(1.0).unwrap(),
            NonZeroU64::new(10_000).unwrap(),
            float_slack(100),
        );
        let least = f64::from((1 << 16) + 100).powi(2);
        assert!(loose.unwrap().get() as f64 > least, "{loose:?}");
    }

    #[test]
    fn values_off_the_grid_are_refused() {
        let grid = grid(1.0, 3);
        let mut sum = [7; 3];
        let between = grid.add(&mut sum, &[0.0, 1e-6, 0.0]).unwrap_err();
        assert!(matches!(between, OffGridError::Between { index: 1, .. }), "{between}");
        let long = grid.add(&mut sum, &[0.75, 0.75, 0.0]).unwrap_err();
        assert!(matches!(long, OffGridError::TooLong { .. }), "{long}");
        let endless = grid.add(&mut sum, &[0.0, 0.0, f32::NAN]).unwrap_err();
        assert_eq!(endless, OffGridError::NotFinite(NotFinite { index: 2 }));
        assert!(grid.check(&[&[1.0], &[0.0, f32::INFINITY]]).is_err());
        assert_eq!(sum, [7; 3]);
        grid.add(&mut sum, &[0.5, 0.0, -0.75]).unwrap();
        assert_eq!(sum, [7 + (1 << 15), 7, 7 - 3 * (1 << 14)]);
        assert_eq!(grid.round_sum(&[2.5, -0.25]).unwrap(), [5 << 15, -(1 << 14)]);
        assert!(grid.round_sum(&[f32::MAX]).is_err());
        let mut bad = [0.5, f32::NAN];
        assert_eq!(grid.clip(&mut [&mut [1.0], &mut bad]), Err(NotFinite { index: 2 }));
    }

    #[test]
    fn sums_convert_like_the_scalar_implementation() {
        let grid = grid(1.0, 3);
        let (q, unit) = (grid.quantum(), 0.37);
        let last = [0.0, -0.0, 0.5, 1.5, -2.5, 3.499_9, -7.0e9, 1.0e20, -1.0e20].map(|x: f32| x * q as f32);
        let before = [0.25, 1e6, 0.5, -1.0, 0.0, 1e-9, 7.1e9, 0.0, 0.0].map(|x: f64| x * q);
        let mut quanta = [0; 9];
        let mut values = [0.0; 9];
        for before in [None, Some(&before[..])] {
            grid.round_sums(before, &last, &mut quanta);
            for i in 0..9 {
                let x = (before.map_or(0.0, |before| before[i]) + f64::from(last[i])) / q;
                let want = x.clamp(-exp2(50), exp2(50)).round_ties_even() as i64;
                assert_eq!(quanta[i], want, "{x}");
            }
            QuantisationGrid::values(&quanta, unit, &mut values);
            for (q, x) in quanta.iter().zip(values) {
                assert_eq!(x, (*q as f64 * unit) as f32);
            }
            let noise = [0, 1, -1, i32::MAX, i32::MIN, -70_000, 3, 5, 7, 11];
            grid.add_noise_to_sums(before, &last, &noise, unit, &mut values);
            for ((q, noise), x) in quanta.iter().zip(noise).zip(values) {
                assert_eq!(x, ((*q + i64::from(noise)) as f64 * unit) as f32);
            }
        }
    }

    #[test]
    fn a_grid_survives_a_round_trip_and_is_checked() {
        let grid = grid(0.3, 1000);
        let text = serde_json::to_string(&grid).unwrap();
        assert_eq!(serde_json::from_str::<QuantisationGrid>(&text).unwrap(), grid);
        for bad in [
            r#"{"exponent":-16,"sensitivity":0}"#,
            r#"{"exponent":-160,"sensitivity":9}"#,
            r#"{"exponent":0,"sensitivity":8388608}"#,
            r#"{"exponent":66,"sensitivity":8388607}"#,
        ] {
            assert!(serde_json::from_str::<QuantisationGrid>(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn a_clipped_vector_is_on_the_grid_and_within_the_bound_in_integers(
            x in prop::collection::vec(prop_oneof![-1e3_f32..1e3, -1.0_f32..1.0, Just(f32::MAX), Just(1e-30)], 1..50),
            norm in 1e-3..1e3_f64,
            cut in 0..50_usize,
        ) {
            let grid = grid(norm, x.len() as u64);
            let mut clipped = x.clone();
            let cut = cut.min(x.len());
            let (left, right) = clipped.split_at_mut(cut);
            let factor = grid.clip(&mut [left, right]).unwrap();
            prop_assert!(grid.check(&[&clipped]).is_ok());
            let mut sum = vec![0; x.len()];
            grid.add(&mut sum, &clipped).unwrap();
            let square: u128 = sum.iter().map(|q| u128::from(q.unsigned_abs()).pow(2)).sum();
            prop_assert!(square <= u128::from(grid.sensitivity().get()).pow(2));
            prop_assert!(factor > 0.0 && factor <= 1.0);
            // Each element is within half a quantum of the scaled original.
            for (x, y) in x.iter().zip(&clipped) {
                prop_assert!((f64::from(*x) * factor - f64::from(*y)).abs() <= 0.5001 * grid.quantum());
            }
            // The per-group bound is as large as possible, and the vector is not shortened more than
            // necessary.
            let share = grid.share(NonZeroU64::new(7).unwrap()).get();
            let square = u128::from(grid.sensitivity().get()).pow(2);
            prop_assert!(7 * u128::from(share).pow(2) <= square && 7 * u128::from(share + 1).pow(2) > square);
            let size = clipped.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt();
            let whole = x.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt();
            prop_assert!(size >= 0.99 * norm.min(whole) - grid.quantum() * 8.0);
        }
    }
}
