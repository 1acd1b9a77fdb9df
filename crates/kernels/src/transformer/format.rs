//! The formats in which frozen weights are held: those of GGML, as in candle and llama.cpp.
//!
//! A test checks that the bytes equal candle's. candle's own conversion is not called, because it has a
//! separate implementation on ARM, and every site must round the base model in the same way.

use crate::simd::vectorised;
use half::{bf16, f16};
use std::sync::LazyLock;

/// The number of consecutive values that share a scale.
const BLOCK: usize = 32;
const SCALE_BYTES: usize = 2;
const Q8_BYTES: usize = SCALE_BYTES + BLOCK;
const Q4_BYTES: usize = SCALE_BYTES + BLOCK / 2;

/// The value of every half-precision scale. A look-up is faster than a portable conversion.
static SCALES: LazyLock<Vec<f32>> =
    LazyLock::new(|| (0..=u16::MAX).map(|bits| f16::from_bits(bits).to_f32()).collect());

/// How frozen weights are stored. Products are computed in `f32` with every format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WeightFormat {
    /// Single precision.
    #[default]
    F32,
    /// bfloat16, which is exact for a checkpoint that is stored in it.
    Bf16,
    /// GGML's Q8_0, with 8.5 bits per weight.
    Q8,
    /// GGML's Q4_0, with 4.5 bits per weight.
    Q4,
}

impl WeightFormat {
    /// Returns the number of values that are encoded together. A row must consist of whole blocks.
    #[inline]
    pub fn block_size(self) -> usize {
        if matches!(self, Self::Q8 | Self::Q4) { BLOCK } else { 1 }
    }

    /// Returns the number of bytes that `count` values take.
    #[inline]
    pub fn bytes(self, count: usize) -> usize {
        match self {
            Self::F32 => 4 * count,
            Self::Bf16 => 2 * count,
            Self::Q8 => count / BLOCK * Q8_BYTES,
            Self::Q4 => count / BLOCK * Q4_BYTES,
        }
    }

    /// Encodes `values`. A value that is not finite makes its whole block not finite.
    ///
    /// # Panics
    /// If the values are not a whole number of blocks.
    pub fn encode(self, values: &[f32]) -> Vec<u8> {
        assert!(values.len().is_multiple_of(self.block_size()), "the last block is incomplete");
        let mut bytes = vec![0; self.bytes(values.len())];
        vectorised(
            #[inline(always)]
            || match self {
                Self::F32 => {
                    for (bytes, value) in bytes.as_chunks_mut().0.iter_mut().zip(values) {
                        *bytes = value.to_le_bytes();
                    }
                }
                Self::Bf16 => {
                    for (bytes, &value) in bytes.as_chunks_mut().0.iter_mut().zip(values) {
                        *bytes = bf16::from_f32(value).to_le_bytes();
                    }
                }
                Self::Q8 => {
                    for (bytes, block) in bytes.as_chunks_mut().0.iter_mut().zip(values.as_chunks().0) {
                        encode_q8(block, bytes);
                    }
                }
                Self::Q4 => {
                    for (bytes, block) in bytes.as_chunks_mut().0.iter_mut().zip(values.as_chunks().0) {
                        encode_q4(block, bytes);
                    }
                }
            },
        );
        bytes
    }

    /// Replaces `values` with what they decode to after [`Self::encode`].
    pub fn round(self, values: &mut [f32]) {
        if self != Self::F32 && !values.is_empty() {
            self.decode_rows(&self.encode(values), 0, values.len(), values);
        }
    }

    /// Fills `values` with the first `columns` values of rows that start `stride` bytes apart.
    pub(crate) fn decode_rows(self, bytes: &[u8], stride: usize, columns: usize, values: &mut [f32]) {
        let (scales, length) = (&SCALES[..1 << 16], self.bytes(columns));
        vectorised(
            #[inline(always)]
            || {
                for (index, row) in values.chunks_exact_mut(columns).enumerate() {
                    self.decode(&bytes[index * stride..][..length], scales, row);
                }
            },
        );
    }

    /// Each block is copied first. The compiler then knows that it does not overlap the output, and vectorises.
    #[inline(always)]
    fn decode(self, bytes: &[u8], scales: &[f32], values: &mut [f32]) {
        let scale = |block: &[u8]| scales[usize::from(u16::from_le_bytes([block[0], block[1]]))];
        match self {
            Self::F32 => {
                for (value, bytes) in values.iter_mut().zip(bytes.as_chunks().0) {
                    *value = f32::from_le_bytes(*bytes);
                }
            }
            Self::Bf16 => {
                for (value, bytes) in values.iter_mut().zip(bytes.as_chunks().0) {
                    *value = f32::from_bits(u32::from(u16::from_le_bytes(*bytes)) << 16);
                }
            }
            Self::Q8 => {
                for (values, &block) in
                    values.as_chunks_mut::<BLOCK>().0.iter_mut().zip(bytes.as_chunks::<Q8_BYTES>().0)
                {
                    let scale = opaque(scale(&block));
                    for index in 0..BLOCK {
                        values[index] = f32::from(block[SCALE_BYTES + index] as i8) * scale;
                    }
                }
            }
            Self::Q4 => {
                for (values, &block) in
                    values.as_chunks_mut::<BLOCK>().0.iter_mut().zip(bytes.as_chunks::<Q4_BYTES>().0)
                {
                    let scale = opaque(scale(&block));
                    for index in 0..BLOCK / 2 {
                        let pair = i32::from(block[SCALE_BYTES + index]);
                        values[index] = ((pair & 15) - 8) as f32 * scale;
                        values[index + BLOCK / 2] = ((pair >> 4) - 8) as f32 * scale;
                    }
                }
            }
        }
    }
}

/// Makes the compiler vectorise within a block. Vectorising across blocks needs slow gathers and scatters.
#[inline(always)]
fn opaque(scale: f32) -> f32 {
    std::hint::black_box(scale)
}

/// Returns the bits of the largest magnitude. A NaN counts as larger than any number.
#[inline(always)]
fn largest_magnitude(block: &[f32; BLOCK]) -> u32 {
    let mut largest = 0;
    for value in block {
        largest = largest.max(value.abs().to_bits());
    }
    largest
}

/// Stores a block's scale and returns its inverse.
#[inline(always)]
fn store_scale(scale: f32, bytes: &mut [u8]) -> f32 {
    bytes[..SCALE_BYTES].copy_from_slice(&f16::from_f32_const(scale).to_le_bytes());
    opaque(if scale.is_normal() { 1.0 / scale } else { 0.0 })
}

/// Returns the low byte of a small whole number. Unlike a saturating cast, this is vectorised.
#[inline(always)]
fn low_byte(whole: f32) -> u8 {
    // Adding 1.5 · 2²³ moves the number into the low bits of the mantissa.
    (whole + 12_582_912.0).to_bits() as u8
}

#[inline(always)]
fn encode_q8(block: &[f32; BLOCK], bytes: &mut [u8; Q8_BYTES]) {
    let inverse = store_scale(f32::from_bits(largest_magnitude(block)) / 127.0, bytes);
    let mut levels = [0; BLOCK];
    for (level, value) in levels.iter_mut().zip(block) {
        *level = low_byte((value * inverse).round());
    }
    bytes[SCALE_BYTES..].copy_from_slice(&levels);
}

#[inline(always)]
fn encode_q4(block: &[f32; BLOCK], bytes: &mut [u8; Q4_BYTES]) {
    // The levels are -8 to 7, and the first value of the largest magnitude becomes -8.
    let largest = largest_magnitude(block);
    let (mut positives, mut negatives) = (0, 0);
    for value in block {
        positives += u32::from(value.to_bits() == largest);
        negatives += u32::from((-value).to_bits() == largest);
    }
    let extreme = if positives.min(negatives) == 0 {
        f32::from_bits(largest | (u32::from(positives == 0) << 31))
    } else {
        // Only a tie needs this search, which is not vectorised.
        block.iter().copied().find(|value| value.abs().to_bits() == largest).unwrap_or_default()
    };
    let inverse = store_scale(extreme / -8.0, bytes);
    let mut levels = [0; BLOCK];
    for (level, value) in levels.iter_mut().zip(block) {
        *level = low_byte((value * inverse + 8.5).trunc()).min(15);
    }
    for index in 0..BLOCK / 2 {
        bytes[SCALE_BYTES + index] = levels[index] | (levels[index + BLOCK / 2] << 4);
    }
}
