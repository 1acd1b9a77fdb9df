//! Exact sums, which make the mean and standard deviation independent of row order and of partitioning among
//! sites.
//!
//! Values are fixed-point numbers in units of 2^-128, with magnitude below 2^96. For up to 2^31 rows, the sum
//! fits in 256 bits and the sum of squares in 512 bits. Both use wrapping arithmetic, so they can be masked
//! for secure aggregation without conversion.

use serde::{Deserialize, Serialize};

/// Values of this magnitude (2^96) or more are skipped.
const LARGEST: f64 = (1_u128 << 96) as f64;

/// The exact count, sum and sum of squares of a numeric column.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moments {
    /// Number of values.
    pub count: u64,
    /// Sum of the numbers: two's complement, least significant limb first, units of 2^-128.
    pub sum: [u64; 4],
    /// Sum of their squares, in units of 2^-256.
    pub squares: [u64; 8],
}

/// Adds `value · 2^(64 · at)`.
fn add(limbs: &mut [u64], at: usize, value: u64) {
    let mut carry = value;
    for limb in &mut limbs[at..] {
        let (sum, over) = limb.overflowing_add(carry);
        *limb = sum;
        carry = u64::from(over);
        if carry == 0 {
            return;
        }
    }
}

fn negate(limbs: &mut [u64]) {
    for limb in limbs.iter_mut() {
        *limb = !*limb;
    }
    add(limbs, 0, 1);
}

fn add_all(limbs: &mut [u64], other: &[u64]) {
    other.iter().enumerate().for_each(|(at, &limb)| add(limbs, at, limb));
}

fn product(a: &[u64], b: &[u64], out: &mut [u64]) {
    out.fill(0);
    for (i, &x) in a.iter().enumerate() {
        for (j, &y) in b.iter().enumerate() {
            let wide = u128::from(x) * u128::from(y);
            for (at, part) in [(i + j, wide as u64), (i + j + 1, (wide >> 64) as u64)] {
                if at < out.len() {
                    add(out, at, part);
                }
            }
        }
    }
}

/// Converts `limbs`, in units of 2^-`unit`, to `f64`. Rounds only once, using the top 64 bits and a sticky
/// bit.
fn to_f64(limbs: &[u64], unit: i32) -> f64 {
    let Some(top) = limbs.iter().rposition(|&limb| limb != 0) else { return 0.0 };
    let shift = limbs[top].leading_zeros();
    let below = if top > 0 { limbs[top - 1] } else { 0 };
    let head = if shift == 0 { limbs[top] } else { limbs[top] << shift | below >> (64 - shift) };
    let rest = below << shift != 0 || limbs[..top.saturating_sub(1)].iter().any(|&limb| limb != 0);
    (head | u64::from(rest)) as f64 * 2_f64.powi(top as i32 * 64 - shift as i32 - unit)
}

/// Number of exponent buckets. Values are summed per exponent before they are added to the limbs.
const EXPONENTS: usize = 256;

/// Sums of the values that share one exponent, in units of the last mantissa bit.
#[derive(Clone, Copy, Default)]
struct ExponentBucket {
    sum: i128,
    squares: u128,
    /// Number of times that `squares` has overflowed.
    overflows: u64,
}

/// Adds `value · 2^by`.
fn add_shifted(limbs: &mut [u64], value: u128, by: usize) {
    let at = by / 64;
    let shift = by % 64;
    let low = value << shift;
    let high = if shift > 0 { (value >> (128 - shift)) as u64 } else { 0 };
    for (at, part) in [(at, low as u64), (at + 1, (low >> 64) as u64), (at + 2, high)] {
        if part > 0 && at < limbs.len() {
            add(limbs, at, part);
        }
    }
}

/// Returns the mantissa and exponent of |x|, in units of 2^-128.
fn mantissa_and_exponent(x: f64) -> (u64, i32) {
    let bits = x.abs().to_bits();
    (bits & ((1 << 52) - 1) | 1 << 52, (bits >> 52) as i32 - 1075 + 128)
}

impl Moments {
    /// Computes the sums of `numbers`, skipping NaN and values that are too large.
    pub fn from_values(numbers: impl Iterator<Item = f64>) -> Self {
        let mut moments = Self::default();
        let mut collected = [ExponentBucket::default(); EXPONENTS];
        for x in numbers {
            let (mantissa, exponent) = mantissa_and_exponent(x);
            // Zero, tiny values that need truncation, and skipped values have no bucket, so they take the
            // slow path.
            let Some(to) = collected.get_mut(exponent as usize).filter(|_| x.abs() < LARGEST) else {
                moments.push(x);
                continue;
            };
            moments.count += 1;
            to.sum += if x < 0.0 { -i128::from(mantissa) } else { i128::from(mantissa) };
            let (squares, over) = to.squares.overflowing_add(u128::from(mantissa) * u128::from(mantissa));
            (to.squares, to.overflows) = (squares, to.overflows + u64::from(over));
        }
        for (exponent, of) in
            collected.iter().enumerate().filter(|(_, of)| of.squares > 0 || of.overflows > 0)
        {
            let mut magnitude = [0; 4];
            add_shifted(&mut magnitude, of.sum.unsigned_abs(), exponent);
            if of.sum < 0 {
                negate(&mut magnitude);
            }
            add_all(&mut moments.sum, &magnitude);
            add_shifted(&mut moments.squares, of.squares, 2 * exponent);
            add_shifted(&mut moments.squares, u128::from(of.overflows), 2 * exponent + 128);
        }
        moments
    }

    /// Returns whether `x` can be included in the sums. NaN and very large values cannot.
    pub fn accepts(x: f64) -> bool {
        x.abs() < LARGEST
    }

    /// Adds `x` to the sums. Returns `false` and skips it if it is NaN or too large.
    pub fn push(&mut self, x: f64) -> bool {
        if !Self::accepts(x) {
            return false;
        }
        self.count += 1;
        if x == 0.0 {
            return true;
        }
        let (mantissa, exponent) = mantissa_and_exponent(x);
        // |x| in units of 2^-128 is the 53-bit mantissa shifted by `exponent`. Fractions of a unit are truncated.
        let (mantissa, exponent) = if exponent < 0 {
            (mantissa.checked_shr(-exponent as u32).unwrap_or(0), 0)
        } else {
            (mantissa, exponent as usize)
        };
        let mut magnitude = [0; 4];
        add_shifted(&mut magnitude, u128::from(mantissa), exponent);
        if x < 0.0 {
            negate(&mut magnitude);
        }
        add_all(&mut self.sum, &magnitude);
        add_shifted(&mut self.squares, u128::from(mantissa).pow(2), 2 * exponent);
        true
    }

    /// Adds the sums in `other` to these sums.
    pub fn merge(&mut self, other: &Self) {
        self.count += other.count;
        add_all(&mut self.sum, &other.sum);
        add_all(&mut self.squares, &other.squares);
    }

    /// Returns the mean and the population standard deviation, or `None` if there are no values. Each result
    /// is rounded only a few times, deterministically.
    pub fn mean_and_deviation(&self) -> Option<(f64, f64)> {
        if self.count == 0 {
            return None;
        }
        let n = self.count as f64;
        let mut size = self.sum;
        let negative = self.sum[3] >> 63 == 1;
        if negative {
            negate(&mut size);
        }
        let mean = to_f64(&size, 128) / n * if negative { -1.0 } else { 1.0 };
        // Compute n · Σx² − (Σx)² in integers to avoid catastrophic cancellation.
        let mut scaled = [0; 10];
        let mut squared = [0; 10];
        product(&self.squares, &[self.count], &mut scaled);
        product(&size, &size, &mut squared);
        negate(&mut squared);
        add_all(&mut scaled, &squared);
        Some((mean, (to_f64(&scaled, 256) / n / n).sqrt()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: &[f64]) -> Moments {
        let mut moments = Moments::default();
        assert!(values.iter().all(|&x| moments.push(x)));
        moments
    }

    #[test]
    fn known_values() {
        assert_eq!(of(&[1.0, 2.0, 3.0, 4.0]).mean_and_deviation(), Some((2.5, 1.25_f64.sqrt())));
        let (mean, deviation) = of(&[-0.1; 3]).mean_and_deviation().unwrap();
        assert!((mean + 0.1).abs() < 1e-16 && deviation == 0.0);
        // For Unix timestamps, an f64 sum of squares would lose the standard deviation.
        let (mean, deviation) = of(&[1.7e9, 1.7e9 + 1.0, 1.7e9 + 2.0]).mean_and_deviation().unwrap();
        assert_eq!((mean, deviation), (1.7e9 + 1.0, (2.0_f64 / 3.0).sqrt()));
        assert_eq!(Moments::default().mean_and_deviation(), None);
        assert!(!Moments::default().push(1e30) && !Moments::default().push(f64::NAN));
        let (mean, deviation) = of(&[7e28, -7e28, 1e-20]).mean_and_deviation().unwrap();
        assert!(
            (mean - 1e-20 / 3.0).abs() < 1e-30 && (deviation / 7e28 - (2.0_f64 / 3.0).sqrt()).abs() < 1e-15
        );
    }

    #[test]
    fn order_and_division_do_not_count() {
        let mut state = 1_u64;
        let mut draw = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((state >> 11) as f64 / 2_f64.powi(53) - 0.4) * 10_f64.powi((state % 40) as i32 - 20)
        };
        let values: Vec<f64> = (0..3_000).map(|_| draw()).collect();
        let whole = of(&values);
        let mut parts = of(&values[1_700..]);
        parts.merge(&of(&values[..900]));
        parts.merge(&of(&values[900..1_700].iter().rev().copied().collect::<Vec<_>>()));
        assert_eq!(whole, parts);
        let odd = [f64::NAN, f64::INFINITY, -1e30, 0.0, -0.0, 1e-30, -3e-24, 7.9e28, f64::MIN_POSITIVE];
        let all = || values.iter().copied().chain(odd);
        let mut each = Moments::default();
        all().for_each(|x| _ = each.push(x));
        assert_eq!(Moments::from_values(all()), each);
    }
}
