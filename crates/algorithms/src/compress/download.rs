//! Compression of the model that workers download, with error feedback on the server (Tang et al. 2019,
//! DoubleSqueeze, arXiv:1905.05957).
//!
//! The server rounds each new model to values that the format represents exactly, and publishes the rounded model.
//! The encoding and the plain `f32` vector therefore give the same bits, so each worker may download either. The
//! rounding error is a server vector that is added to the next model, so that small steps accumulate.
//!
//! An encoding is a sequence of independent blocks, each padded to whole four-byte words. It can be written and
//! decoded piece by piece.

use super::half;
use crate::{MODEL, Vectors, parts::mean::server_vector};
use kernels::simd::vectorised;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Name of the server vector that holds the model's encoding, as four-byte words.
pub const DOWNLOAD_ENCODING: &str = "download.encoding";
/// Name of the server vector that holds the rounding error of the model.
pub const DOWNLOAD_RESIDUAL: &str = "download.residual";
/// Number of parameters in a block.
const BLOCK: usize = 256;

/// The format in which workers download the model. The coordinator rounds each new model to this format, and adds the
/// rounding error to the next model. Sizes are given for d parameters, which take 4 d bytes uncompressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DownloadFormat {
    /// The whole model in bfloat16. Takes 2 d bytes.
    Bf16 {},
    /// The difference from the previous model as integers from −127 to 127, with one scale per 256 values. Takes
    /// 1.016 d bytes. A worker that lacks the previous model downloads 4 d bytes.
    Int8 {},
    /// Like `int8`, with integers from −7 to 7. Takes 0.516 d bytes.
    Int4 {},
}

impl DownloadFormat {
    /// Every format.
    pub const ALL: [Self; 3] = [Self::Bf16 {}, Self::Int8 {}, Self::Int4 {}];

    /// Returns the format's name in run files and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bf16 {} => "bf16",
            Self::Int8 {} => "int8",
            Self::Int4 {} => "int4",
        }
    }

    /// Returns the format with this name, if this version knows it.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }

    /// Returns whether decoding needs the previous model.
    pub fn is_difference(self) -> bool {
        self != Self::Bf16 {}
    }

    /// Returns the number of four-byte words that encode `parameters` values.
    pub fn words(self, parameters: usize) -> usize {
        match self {
            Self::Bf16 {} => parameters.div_ceil(2),
            Self::Int8 {} => parameters.div_ceil(BLOCK) + parameters.div_ceil(4),
            Self::Int4 {} => parameters.div_ceil(BLOCK) + parameters.div_ceil(8),
        }
    }

    /// Runs the server step `step`, rounds the resulting model, and stores its encoding and its rounding error in
    /// `server`. Slices of the vectors that start at multiples of 256 give the same result as the whole vectors.
    pub fn round_step(self, server: &mut Vectors, step: &mut dyn FnMut(&mut Vectors)) {
        server.remove(DOWNLOAD_ENCODING);
        let residual = server.remove(DOWNLOAD_RESIDUAL);
        let previous = self.is_difference().then(|| Arc::clone(&server[MODEL]));
        step(server);
        let model = server_vector(server, MODEL);
        let mut residual = residual.map_or_else(|| vec![0.0; model.len()], Arc::unwrap_or_clone);
        let mut words = vec![0.0_f32; self.words(model.len())];
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut words);
        if let Some(previous) = previous {
            let blocks = model.chunks_mut(BLOCK).zip(residual.chunks_mut(BLOCK)).zip(previous.chunks(BLOCK));
            for (((model, residual), previous), out) in blocks.zip(bytes.chunks_mut(4 * self.words(BLOCK))) {
                self.round_difference(model, residual, previous, out);
            }
        } else {
            round_to_bf16(model, &mut residual, bytes);
        }
        server.insert(DOWNLOAD_RESIDUAL.to_owned(), Arc::new(residual));
        server.insert(DOWNLOAD_ENCODING.to_owned(), Arc::new(words));
    }

    /// Encodes one block of `model + residual − previous` into `out`, and replaces `model` with what workers decode.
    fn round_difference(self, model: &mut [f32], residual: &mut [f32], previous: &[f32], out: &mut [u8]) {
        /// 1.5 · 2^23: adding it to a small number leaves the nearest integer (ties to even) in the low bits.
        const ROUNDER: f32 = 12_582_912.0;
        let is_narrow = self == Self::Int4 {};
        let most = if is_narrow { 7.0 } else { 127.0 };
        // Comparing bits makes NaN the largest magnitude, so a diverged model does not look finite.
        let mut largest = 0;
        for ((wanted, new), old) in residual.iter_mut().zip(&*model).zip(previous) {
            *wanted += new - old;
            largest = largest.max(wanted.abs().to_bits());
        }
        let scale = f32::from_bits(largest) / most;
        let (head, packed) = out.split_at_mut(4);
        head.copy_from_slice(&scale.to_le_bytes());
        let mut levels = [0_u8; BLOCK];
        if scale.is_normal() {
            for (level, wanted) in levels.iter_mut().zip(&*residual) {
                *level = (wanted / scale + ROUNDER).to_bits() as u8;
            }
        }
        if is_narrow {
            for (byte, [low, high]) in packed.iter_mut().zip(levels.as_chunks().0) {
                *byte = (low & 0xF) | (high << 4);
            }
        } else {
            packed.copy_from_slice(&levels[..packed.len()]);
        }
        model.copy_from_slice(previous);
        self.decode_block(out, model);
        for ((wanted, new), old) in residual.iter_mut().zip(&*model).zip(previous) {
            *wanted -= new - old;
        }
    }

    /// Decodes one block. A difference is added to `model`, and other formats overwrite it.
    fn decode_block(self, bytes: &[u8], model: &mut [f32]) {
        let mut unpacked = [0_u8; BLOCK];
        let levels = match self {
            Self::Bf16 {} => return half::decode_into(bytes, model, half::from_bf16),
            Self::Int8 {} => &bytes[4..],
            Self::Int4 {} => {
                for (pair, byte) in unpacked.as_chunks_mut().0.iter_mut().zip(&bytes[4..]) {
                    *pair = [((byte << 4) as i8 >> 4) as u8, (*byte as i8 >> 4) as u8];
                }
                &unpacked
            }
        };
        let scale = f32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
        for (value, level) in model.iter_mut().zip(levels) {
            *value += scale * f32::from(*level as i8);
        }
    }
}

fn round_to_bf16(model: &mut [f32], residual: &mut [f32], out: &mut [u8]) {
    vectorised(
        #[inline(always)]
        || {
            for ((value, residual), out) in model.iter_mut().zip(residual).zip(out.as_chunks_mut().0) {
                let wanted = *value + *residual;
                let upper =
                    if wanted.is_finite() { half::to_bf16(wanted) } else { (wanted.to_bits() >> 16) as u16 };
                *out = upper.to_le_bytes();
                *value = half::from_bf16(upper);
                *residual = wanted - *value;
            }
        },
    );
}

/// Reconstructs a model from an encoding that arrives in pieces of any size.
#[derive(Debug)]
pub struct DownloadDecoder {
    format: DownloadFormat,
    model: Vec<f32>,
    /// The number of parameters decoded so far.
    decoded: usize,
    /// The start of a block whose end has not arrived.
    partial: Vec<u8>,
}

impl DownloadDecoder {
    /// Creates a decoder that works in place. `model` is the previous model if the format is a difference, and
    /// otherwise any vector of the model's length.
    pub fn new(format: DownloadFormat, model: Vec<f32>) -> Self {
        Self { format, model, decoded: 0, partial: Vec::new() }
    }

    /// Decodes the next bytes and returns the parameters that they complete. Ignores bytes after the last block.
    pub fn push(&mut self, mut bytes: &[u8]) -> &[f32] {
        let start = self.decoded;
        for block in self.model[start..].chunks_mut(BLOCK) {
            let missing = 4 * self.format.words(block.len()) - self.partial.len();
            let Some((end, rest)) = bytes.split_at_checked(missing) else {
                self.partial.extend_from_slice(bytes);
                break;
            };
            if self.partial.is_empty() {
                self.format.decode_block(end, block);
            } else {
                self.partial.extend_from_slice(end);
                self.format.decode_block(&self.partial, block);
                self.partial.clear();
            }
            self.decoded += block.len();
            bytes = rest;
        }
        &self.model[start..self.decoded]
    }

    /// Returns the model. Any bytes decode to some model, so the caller must check its digest.
    pub fn into_model(self) -> Vec<f32> {
        self.model
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::axpy;
    use proptest::{collection::vec, prelude::*};

    fn server(model: &[f32]) -> Vectors {
        Vectors::from([(MODEL.to_owned(), Arc::new(model.to_vec()))])
    }

    fn step(format: DownloadFormat, server: &mut Vectors, change: &[f32]) {
        format.round_step(server, &mut |server| axpy(server_vector(server, MODEL), 1.0, change));
    }

    fn bytes(values: &[f32]) -> &[u8] {
        bytemuck::cast_slice(values)
    }

    /// The expected bytes were computed with `torch.bfloat16` and with NumPy's `rint`.
    #[test]
    fn encodings_match_independent_implementations() {
        let expected: [&[u8]; 3] = [
            &[129, 63, 90, 192, 82, 63, 0, 0, 148, 64, 0, 0],
            &[109, 156, 180, 59, 0, 129, 47, 0, 176, 0, 0, 0],
            &[206, 204, 204, 61, 144, 2, 11, 0],
        ];
        for (format, expected) in DownloadFormat::ALL.into_iter().zip(expected) {
            let mut server = server(&[1.0, -2.0, 0.3, 0.0, 5.5]);
            for _ in 0..2 {
                step(format, &mut server, &[0.003, -0.7, 0.26, 0.0, -0.44]);
            }
            assert_eq!(bytes(&server[DOWNLOAD_ENCODING]), expected, "{format:?}");
        }
    }

    #[test]
    fn steps_far_below_the_resolution_accumulate() {
        for format in DownloadFormat::ALL {
            let mut server = server(&[1.0; 2]);
            for round in 0..4_096 {
                step(format, &mut server, &[1.0 / 4_096.0, if round % 2 == 0 { 0.5 } else { -0.5 }]);
                assert!(round > 0 || server[MODEL][0] == 1.0, "one step is rounded away");
            }
            assert!((server[MODEL][0] - 2.0).abs() < 0.04, "{format:?}: {server:?}");
        }
    }

    #[test]
    fn rounding_does_not_hide_divergence() {
        for format in DownloadFormat::ALL {
            for value in [f32::NAN, f32::INFINITY, f32::from_bits(u32::MAX)] {
                let mut server = server(&[1.0; 2]);
                step(format, &mut server, &[value, 0.5]);
                assert!(!server[MODEL][0].is_finite(), "{format:?}: {value}");
            }
        }
    }

    proptest! {
        #[test]
        fn pieces_of_any_size_decode_to_the_published_model(
            values in vec((-4.0_f32..4.0, -1.0_f32..1.0), 1..900),
            exponent in -44..3,
            piece in 1_usize..700,
        ) {
            let size = 10.0_f64.powi(exponent) as f32;
            let (start, change): (Vec<f32>, Vec<f32>) = values.iter().map(|(w, x)| (w * size, x * size)).unzip();
            for format in DownloadFormat::ALL {
                let mut server = server(&start);
                for _ in 0..3 {
                    let mut decoder = DownloadDecoder::new(format, server[MODEL].to_vec());
                    step(format, &mut server, &change);
                    let pieces = bytes(&server[DOWNLOAD_ENCODING]).chunks(piece);
                    let decoded: Vec<f32> = pieces.flat_map(|piece| decoder.push(piece).to_vec()).collect();
                    prop_assert_eq!(bytes(&decoded), bytes(&server[MODEL]));
                }
                for (at, (start, change)) in start.iter().zip(&change).enumerate() {
                    let error = start + 3.0 * change - server[MODEL][at];
                    prop_assert!(error.abs() <= 0.08 * size + 1e-35);
                    prop_assert!((error - server[DOWNLOAD_RESIDUAL][at]).abs() <= 1e-5 * size + 1e-44);
                }
            }
        }
    }
}
