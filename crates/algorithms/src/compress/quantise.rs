//! Stochastic quantisation. Each block has a scale, and each value is rounded up or down at random so that
//! the result is unbiased.

use crate::{seed, squares_and_largest};
use kernels::simd::vectorised;

/// Returns the largest magnitude of a symmetric signed integer of `BITS` bits.
const fn levels<const BITS: u32>() -> f32 {
    ((1_u32 << (BITS - 1)) - 1) as f32
}

/// Encodes the elements of a vector from index `start`, which must begin a block. `scales` and `packed` are the two
/// sections of the whole vector's encoding, and `packed` must be zero initially.
pub(super) fn encode<const BITS: u32>(
    x: &[f32],
    start: usize,
    block: usize,
    seed: u64,
    scales: &mut [u8],
    packed: &mut [u8],
) {
    let key = seed::derive(seed, "quantise", &[]);
    let most = f64::from(levels::<BITS>());
    for (values, first) in x.chunks(block).zip((start..).step_by(block)) {
        let scale = squares_and_largest(values).1 / levels::<BITS>();
        scales.as_chunks_mut().0[first / block] = scale.to_le_bytes();
        if scale == 0.0 {
            continue;
        }
        vectorised(
            #[inline(always)]
            || {
                for (value, at) in values.iter().zip(first..) {
                    let exact = f64::from(*value) / f64::from(scale);
                    let up = exact - exact.floor() > seed::unit_interval(seed::mix(key ^ at as u64));
                    let level = (exact.floor() + f64::from(u8::from(up))).clamp(-most, most) as i8 as u8;
                    if BITS == 8 {
                        packed[at] = level;
                    } else {
                        packed[at / 2] |= (level & 0xF) << (at % 2 * 4);
                    }
                }
            },
        );
    }
}

/// Fills `out` with the elements of a vector from index `start`.
pub(super) fn decode<const BITS: u32>(
    scales: &[u8],
    packed: &[u8],
    block: usize,
    mut start: usize,
    out: &mut [f32],
) {
    let (head, rest) = out.split_at_mut((block - start % block).min(out.len()));
    for values in head.chunks_mut(block).chain(rest.chunks_mut(block)) {
        let scale = f32::from_le_bytes(scales.as_chunks().0[start / block]);
        if BITS == 8 {
            for (value, level) in values.iter_mut().zip(&packed[start..]) {
                *value = scale * f32::from(*level as i8);
            }
        } else {
            for (value, at) in values.iter_mut().zip(start..) {
                // Shifting left and then right sign-extends the nibble.
                *value = scale * f32::from(((packed[at / 2] >> (at % 2 * 4) << 4) as i8) >> 4);
            }
        }
        start += values.len();
    }
}
