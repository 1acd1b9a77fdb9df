//! 384-bit fixed-point numbers in [0, 1), and e^{−x} for rational x with a known error bound.

use std::sync::LazyLock;

const LIMBS: usize = 6;

/// A fixed-point number with value Σ limb_i · 2^{−64(i+1)}. All operations round down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fixed384(pub(super) [u64; LIMBS]);

impl Fixed384 {
    pub(super) const ZERO: Self = Self([0; LIMBS]);
    const ALMOST_ONE: Self = Self([u64::MAX; LIMBS]);

    /// Returns `numerator / denominator`. Requires `numerator < denominator < 2^127`.
    pub(super) fn ratio(numerator: u128, denominator: u128) -> Self {
        debug_assert!(numerator < denominator && denominator < 1 << 127);
        let mut limbs = [0; LIMBS];
        let mut rest = numerator;
        for limb in &mut limbs {
            for _ in 0..64 {
                rest <<= 1;
                let bit = rest >= denominator;
                rest -= if bit { denominator } else { 0 };
                *limb = *limb << 1 | u64::from(bit);
            }
        }
        Self(limbs)
    }

    #[inline(never)]
    pub(super) fn add(self, other: Self) -> Self {
        let mut sum = Self::ZERO;
        let mut carry = 0_u128;
        for i in (0..LIMBS).rev() {
            let total = u128::from(self.0[i]) + u128::from(other.0[i]) + carry;
            sum.0[i] = total as u64;
            carry = total >> 64;
        }
        if carry > 0 { Self::ALMOST_ONE } else { sum }
    }

    /// `a − b` for `a ≥ b`.
    #[inline(never)]
    pub(super) fn sub(self, other: Self) -> Self {
        let mut difference = Self::ZERO;
        let mut borrow = false;
        for i in (0..LIMBS).rev() {
            let (value, first) = self.0[i].overflowing_sub(other.0[i]);
            let (value, second) = value.overflowing_sub(u64::from(borrow));
            difference.0[i] = value;
            borrow = first || second;
        }
        difference
    }

    /// Multiplies by an integer. The product must be below 1.
    #[inline(never)]
    pub(super) fn times(self, factor: u64) -> Self {
        let mut product = Self::ZERO;
        let mut carry = 0_u128;
        for i in (0..LIMBS).rev() {
            let total = u128::from(self.0[i]) * u128::from(factor) + carry;
            product.0[i] = total as u64;
            carry = total >> 64;
        }
        debug_assert_eq!(carry, 0);
        product
    }

    #[inline(never)]
    pub(super) fn mul(self, other: Self) -> Self {
        let mut product = [0_u64; 2 * LIMBS];
        for i in (0..LIMBS).rev() {
            let mut carry = 0_u128;
            for j in (0..LIMBS).rev() {
                let total =
                    u128::from(self.0[i]) * u128::from(other.0[j]) + u128::from(product[i + j + 1]) + carry;
                product[i + j + 1] = total as u64;
                carry = total >> 64;
            }
            product[i] = carry as u64;
        }
        let mut high = [0; LIMBS];
        high.copy_from_slice(&product[..LIMBS]);
        Self(high)
    }

    #[inline(never)]
    pub(super) fn div(self, divisor: u64) -> Self {
        let mut rest = 0_u128;
        Self(self.0.map(|limb| {
            let value = rest << 64 | u128::from(limb);
            rest = value % u128::from(divisor);
            (value / u128::from(divisor)) as u64
        }))
    }

    #[inline(never)]
    pub(super) fn shift_right(self, bits: u32) -> Self {
        let mut shifted = Self::ZERO;
        let limbs = (bits / 64) as usize;
        let bits = bits % 64;
        for (from, limb) in shifted.0.iter_mut().skip(limbs).enumerate() {
            let above = if from > 0 && bits > 0 { self.0[from - 1] << (64 - bits) } else { 0 };
            *limb = self.0[from] >> bits | above;
        }
        shifted
    }

    /// Returns e^{−x} for `x = whole + part` with `whole < 1024`. The error is below 2⁻³⁵⁰.
    ///
    /// The alternating series at x/2¹⁶ has an error below 2⁻³⁸⁰, which sixteen squarings multiply by at most
    /// 2¹⁷. Multiplying by powers of e^{−1} adds a few units in the last place.
    pub(super) fn exp_negative(whole: u32, part: Self) -> Self {
        static INVERSE_E: LazyLock<Fixed384> = LazyLock::new(|| series(Fixed384::ALMOST_ONE));
        let fraction = series(part);
        if whole == 0 {
            return fraction;
        }
        let mut power = Self::ALMOST_ONE;
        for bit in (0..10).rev() {
            power = power.mul(power);
            if whole >> bit & 1 == 1 {
                power = power.mul(*INVERSE_E);
            }
        }
        power.mul(fraction)
    }

    /// `self / other` to 192 bits, for `self < other < 1/2`.
    pub(super) fn divided_by(self, other: Self) -> [u64; 3] {
        let mut rest = self;
        [(); 3].map(|()| {
            (0..64).fold(0, |limb, _| {
                rest = rest.add(rest);
                let bit = rest >= other;
                if bit {
                    rest = rest.sub(other);
                }
                limb << 1 | u64::from(bit)
            })
        })
    }
}

fn series(x: Fixed384) -> Fixed384 {
    const HALVINGS: u32 = 16;
    let x = x.shift_right(HALVINGS);
    // Sum the positive and negative terms of 1 − e^{−y} = y − y²/2 + y³/6 − … separately.
    let mut plus = x;
    let mut minus = Fixed384::ZERO;
    let mut term = x;
    for k in 2..=24 {
        term = term.mul(x).div(k);
        if k % 2 == 0 {
            minus = minus.add(term);
        } else {
            plus = plus.add(term);
        }
    }
    let mut power = Fixed384::ALMOST_ONE.sub(plus.sub(minus));
    for _ in 0..HALVINGS {
        power = power.mul(power);
    }
    power
}

#[cfg(test)]
mod tests {
    use super::*;

    fn float(x: Fixed384) -> f64 {
        x.0.iter().rev().fold(0.0, |sum, limb| (sum + *limb as f64) * 2.0_f64.powi(-64))
    }

    #[test]
    fn the_exponential_has_its_known_digits() {
        // 1/e in hexadecimal, from an arbitrary-precision library.
        let e = Fixed384::exp_negative(0, Fixed384([u64::MAX; LIMBS]));
        assert_eq!(
            e.0[..4],
            [0x5e2d_58d8_b3bc_df1a, 0xbade_c782_9054_f90d, 0xda98_05aa_b56c_7733, 0x3024_b9d0_a507_daed]
        );
        for (whole, numerator, denominator) in [(0, 1, 3), (0, 0, 1), (1, 1, 2), (7, 5, 8), (90, 1, 7)] {
            let x = f64::from(whole) + numerator as f64 / denominator as f64;
            let got = float(Fixed384::exp_negative(whole, Fixed384::ratio(numerator, denominator)));
            assert!((got / (-x).exp() - 1.0).abs() < 1e-13, "{x} {got}");
        }
    }

    #[test]
    fn e_to_the_minus_one_third_cubed_is_one_over_e_to_350_bits() {
        let third = Fixed384::exp_negative(0, Fixed384::ratio(1, 3));
        let cube = third.mul(third).mul(third);
        let e = Fixed384::exp_negative(1, Fixed384::ZERO);
        let difference = if cube > e { cube.sub(e) } else { e.sub(cube) };
        assert!(difference < Fixed384([0, 0, 0, 0, 0, 1 << 34]), "{difference:?}");
    }

    #[test]
    fn quotients_products_and_shifts() {
        let third = Fixed384::ratio(1, 3);
        assert_eq!(Fixed384::ratio(1, 9).divided_by(third), [0x5555_5555_5555_5555; 3]);
        assert!((float(third.times(2)) - 2.0 / 3.0).abs() < 1e-15);
        assert!((float(third.shift_right(70)) / 2.0_f64.powi(-70) - 1.0 / 3.0).abs() < 1e-15);
        assert_eq!(third.div(1), third);
    }
}
