//! Converts the weights of a checkpoint to the type and order that the kernels use.

use half::{bf16, f16};

/// A little-endian floating-point format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloatFormat {
    /// IEEE single precision.
    F32,
    /// IEEE half precision.
    F16,
    /// The upper half of a single-precision number.
    Bf16,
}

impl FloatFormat {
    /// Returns the number of bytes in a value.
    pub fn size(self) -> usize {
        if self == Self::F32 { 4 } else { 2 }
    }

    /// Appends the numbers in `bytes` to `values`. The conversion is exact.
    pub fn decode(self, bytes: &[u8], values: &mut Vec<f32>) {
        let halves = bytes.as_chunks::<2>().0.iter();
        match self {
            Self::F32 => values.extend(bytes.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes))),
            Self::F16 => values.extend(halves.map(|bytes| f16::from_le_bytes(*bytes).to_f32())),
            Self::Bf16 => values.extend(halves.map(|bytes| bf16::from_le_bytes(*bytes).to_f32())),
        }
    }
}

/// Transposes a row-major matrix with this many `columns`.
pub fn transpose(values: &[f32], columns: usize) -> Vec<f32> {
    let mut transposed = Vec::with_capacity(values.len());
    for column in 0..columns {
        transposed.extend(values[column..].iter().step_by(columns));
    }
    transposed
}
