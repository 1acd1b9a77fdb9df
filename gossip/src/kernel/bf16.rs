//! Packs vectors as bfloat16, with two values in each 32-bit word. The first value is in the lower half.

use super::Scalar;

/// The largest finite bfloat16 value.
const MAX: f32 = f32::from_bits(0x7F7F_0000);

/// Rounds to nearest with ties to even, saturating on overflow.
fn round<T: Scalar>(value: T) -> u32 {
    let bits = (value.wide() as f32).clamp(-MAX, MAX).to_bits();
    bits.saturating_add(0x7FFF + ((bits >> 16) & 1)) >> 16
}

pub(crate) fn encode<T: Scalar>(values: &[T]) -> Vec<u32> {
    let (pairs, last) = values.as_chunks();
    let pairs = pairs.iter().map(|&[low, high]| round(low) | round(high) << 16);
    pairs.chain(last.iter().copied().map(round)).collect()
}

pub(crate) fn decode<T: Scalar>(words: &[u32], length: usize) -> Vec<T> {
    let pair = |word: &u32| [word << 16, word & 0xFFFF_0000].map(|bits| T::of(f32::from_bits(bits).into()));
    let mut values: Vec<T> = words.iter().flat_map(pair).collect();
    values.truncate(length);
    values
}
