//! Conversions between `f32` and the 16-bit formats binary16 and bfloat16, rounding to nearest with ties to
//! even.

use kernels::simd::vectorised;

/// The largest finite binary16 value.
const HALF_MAX: f32 = 65_504.0;

/// Converts a finite number to IEEE 754 binary16, saturating on overflow.
#[inline]
pub(super) fn to_f16(x: f32) -> u16 {
    let sign = ((x.to_bits() >> 16) & 0x8000) as u16;
    let x = x.abs().min(HALF_MAX);
    // Subnormal values have a fixed spacing. Adding 2^-1 rounds to multiples of 2^-24.
    if x < 6.103_515_6e-5 {
        return sign | ((x + 0.5).to_bits() - 0.5_f32.to_bits()) as u16;
    }
    let bits = x.to_bits();
    let rounded = bits + 0x0FFF + ((bits >> 13) & 1);
    sign | ((rounded >> 13) as u16).wrapping_sub(112 << 10).min(0x7BFF)
}

/// Converts a binary16 value to `f32`.
#[inline]
pub(super) fn from_f16(half: u16) -> f32 {
    let sign = u32::from(half & 0x8000) << 16;
    let magnitude = u32::from(half & 0x7FFF);
    let value = match magnitude >> 10 {
        0 => (magnitude as f32 * 5.960_464_5e-8).to_bits(),
        31 => 0x7F80_0000 | (magnitude & 0x3FF) << 13,
        _ => (magnitude << 13) + (112 << 23),
    };
    f32::from_bits(sign | value)
}

/// Converts a finite number to bfloat16.
#[inline]
pub(super) fn to_bf16(x: f32) -> u16 {
    let bits = x.to_bits();
    let rounded = (bits.wrapping_add(0x7FFF + ((bits >> 16) & 1)) >> 16) as u16;
    // Rounding must not make a finite number infinite.
    if rounded & 0x7FFF == 0x7F80 { rounded - 1 } else { rounded }
}

/// Converts a bfloat16 value to `f32`.
#[inline]
pub(super) fn from_bf16(upper: u16) -> f32 {
    f32::from_bits(u32::from(upper) << 16)
}

/// Writes each value to `out` as the two bytes that `narrow` returns.
pub(super) fn encode_into(values: &[f32], out: &mut [u8], narrow: impl Fn(f32) -> u16) {
    vectorised(
        #[inline(always)]
        || {
            for (out, value) in out.as_chunks_mut().0.iter_mut().zip(values) {
                *out = narrow(*value).to_le_bytes();
            }
        },
    );
}

/// Fills `values` from the start of `bytes`, which holds two bytes for each.
pub(super) fn decode_into(bytes: &[u8], values: &mut [f32], widen: impl Fn(u16) -> f32) {
    vectorised(
        #[inline(always)]
        || {
            for (value, bytes) in values.iter_mut().zip(bytes.as_chunks().0) {
                *value = widen(u16::from_le_bytes(*bytes));
            }
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_finite_f16_round_trips() {
        for half in (0..=u16::MAX).filter(|half| half & 0x7C00 != 0x7C00) {
            assert_eq!(to_f16(from_f16(half)), half, "{half:x}");
        }
        for upper in (0..=u16::MAX).filter(|upper| upper & 0x7F80 != 0x7F80) {
            assert_eq!(to_bf16(from_bf16(upper)), upper, "{upper:x}");
        }
    }

    #[test]
    fn known_f16_values_match() {
        for (x, half) in [
            (1.0, 0x3C00),
            (-2.0, 0xC000),
            (65_504.0, 0x7BFF),
            (1e9, 0x7BFF),
            (5.960_464_5e-8, 1),
            (0.1, 0x2E66),
        ] {
            assert_eq!(to_f16(x), half, "{x}");
        }
        assert_eq!(to_bf16(1.0), 0x3F80);
        assert_eq!(to_bf16(f32::MAX), 0x7F7F);
        // Ties go to even: 1 + 2^-11 lies between 1 and 1 + 2^-10.
        assert_eq!(to_f16(1.0 + 2.0_f32.powi(-11)), 0x3C00);
        assert_eq!(to_f16(1.0 + 3.0 * 2.0_f32.powi(-11)), 0x3C02);
    }

    #[test]
    fn rounding_is_to_the_nearest() {
        for i in 0..20_000_u64 {
            let x = (crate::seed::unit_interval(crate::seed::mix(i)) as f32 - 0.5) * 300.0;
            let (half, upper) = (from_f16(to_f16(x)), from_bf16(to_bf16(x)));
            assert!((half - x).abs() <= x.abs() * 2.0_f32.powi(-11) + 3e-8, "{x} {half}");
            assert!((upper - x).abs() <= x.abs() * 2.0_f32.powi(-8), "{x} {upper}");
        }
    }
}
