//! The wire encoding of a whole upload, for runs that use compression or personal layers.
//!
//! Model-sized vectors are compressed after their personal layers are removed. Scalars and model buffers are
//! sent unchanged. Each vector is zero-padded to a number of four-byte words that depends only on the run's
//! settings, so uploads are announced, received and validated by length just as without compression. The
//! words must be decoded before they are read as numbers.

use super::{CompressError, CompressedUpdate, Compressor, DenseCodec, MatrixShape, kept_count, sparse};
use crate::{model_buffers::BUFFERS, personal::PersonalLayers};
use std::ops::Range;

/// The encoder and decoder for the uploads of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct UploadCodec {
    compressor: Compressor,
    feedback: bool,
    /// Matrix shapes of the tensors that are sent.
    matrices: Vec<MatrixShape>,
    /// Number of model parameters.
    length: usize,
    /// Number of model parameters that are sent.
    travelling: usize,
    own: Option<PersonalLayers>,
    shapes: Vec<(&'static str, usize)>,
}

/// One encoded vector, ready to be sent.
#[derive(Debug, Clone, PartialEq)]
pub struct EncodedVector {
    /// The encoded bytes, stored as four-byte words.
    pub words: Vec<f32>,
    /// The decoded vector, which both the client state and the server state must use.
    pub decoded: Vec<f32>,
    /// The compression error to store as client state, if error feedback applies.
    pub residual: Option<Vec<f32>>,
}

/// An encoded upload from which any range of values can be decoded, so that they are never all in memory.
#[derive(Debug)]
pub struct DenseUpload {
    words: Vec<f32>,
    vectors: Vec<DenseVector>,
}

#[derive(Debug)]
struct DenseVector {
    codec: DenseCodec,
    length: usize,
    bytes: Range<usize>,
}

impl DenseUpload {
    /// Returns the number of values in all vectors together.
    pub fn length(&self) -> usize {
        self.vectors.iter().map(|vector| vector.length).sum()
    }

    /// Fills `out` with the values of the concatenated vectors from index `start`.
    ///
    /// # Panics
    /// If the upload has fewer values.
    pub fn decode_into(&self, mut start: usize, mut out: &mut [f32]) {
        let encoding: &[u8] = bytemuck::cast_slice(&self.words);
        for DenseVector { codec, length, bytes } in &self.vectors {
            if start < *length {
                let (values, rest) = out.split_at_mut(out.len().min(length - start));
                codec.decode(&encoding[bytes.clone()], start, values);
                out = rest;
            }
            start = start.saturating_sub(*length);
        }
        assert!(out.is_empty(), "the range ends after the upload");
    }

    /// Returns the memory of the encoding, for reuse.
    pub fn into_words(self) -> Vec<f32> {
        self.words
    }
}

/// Whether error feedback applies to a vector, and its residual from the previous round.
#[derive(Clone, Copy)]
struct ErrorFeedback<'a> {
    given_back: bool,
    residual: Option<&'a [f32]>,
}

impl UploadCodec {
    /// Creates the codec for uploads with the vectors `shapes` (see `Algorithm::upload`) and a model with the
    /// tensor dimensions `tensors`. `feedback` enables error feedback.
    ///
    /// # Errors
    /// If a compressor setting is out of range.
    pub fn for_uploads(
        compressor: Compressor,
        feedback: bool,
        shapes: Vec<(&'static str, usize)>,
        tensors: &[Vec<usize>],
    ) -> Result<Self, CompressError> {
        compressor.check()?;
        let matrix = |dimensions: &Vec<usize>| {
            let rows = dimensions.first().copied().unwrap_or(1);
            MatrixShape { rows, columns: dimensions.iter().skip(1).product() }
        };
        let matrices: Vec<MatrixShape> = tensors.iter().map(matrix).collect();
        let length = matrices.iter().map(|matrix| matrix.rows * matrix.columns).sum();
        Ok(Self { compressor, feedback, matrices, length, travelling: length, own: None, shapes })
    }

    /// Excludes the personal tensors `own` from uploads. They are not sent and decode as zero.
    #[must_use]
    pub fn without(mut self, own: PersonalLayers) -> Self {
        let mut start = 0;
        self.matrices.retain(|matrix| {
            let at = start;
            start += matrix.rows * matrix.columns;
            !own.personal().iter().any(|range| range.contains(&at))
        });
        self.travelling = own.shared().iter().map(ExactSizeIterator::len).sum();
        Self { own: Some(own), ..self }
    }

    /// Returns the name and encoded length, in four-byte words, of each vector that is sent.
    pub fn wire_lengths(&self) -> Vec<(&'static str, usize)> {
        self.shapes.iter().map(|&(name, length)| (name, self.size(name, length).div_ceil(4))).collect()
    }

    /// Encodes one vector of an upload. `residual` comes from the last confirmed round, and `seed` must be
    /// unique to this upload and vector.
    ///
    /// # Errors
    /// If the vector or the residual does not have the length that the run expects.
    pub fn pack(
        &self,
        x: &[f32],
        residual: Option<&[f32]>,
        seed: u64,
    ) -> Result<EncodedVector, CompressError> {
        self.pack_owned(x.to_vec(), residual, seed)
    }

    /// Like [`Self::pack`], but reuses the memory of `x` for the decoded vector where possible.
    ///
    /// # Errors
    /// Same as [`Self::pack`].
    pub fn pack_owned(
        &self,
        x: Vec<f32>,
        residual: Option<&[f32]>,
        seed: u64,
    ) -> Result<EncodedVector, CompressError> {
        let (compressor, own) = self.encoding_for("", x.len());
        let given_back = self.feedback && x.len() == self.length;
        let residual = residual.filter(|_| given_back);
        if let Some(residual) = residual.filter(|residual| residual.len() != x.len()) {
            let detail = format!("the residual has length {}, expected {}", residual.len(), x.len());
            return Err(CompressError::Bytes(detail));
        }
        if let Some(own) = own {
            let residual = residual.map(|residual| own.gather(residual));
            let feedback = ErrorFeedback { given_back, residual: residual.as_deref() };
            let sent = self.send(compressor, own.gather(&x), feedback, seed)?;
            let decoded = own.expand_shared(&sent.decoded);
            let residual = sent.residual.map(|lost| own.expand_shared(&lost));
            return Ok(EncodedVector { decoded, residual, ..sent });
        }
        self.send(compressor, x, ErrorFeedback { given_back, residual }, seed)
    }

    fn send(
        &self,
        compressor: Compressor,
        mut x: Vec<f32>,
        feedback: ErrorFeedback<'_>,
        seed: u64,
    ) -> Result<EncodedVector, CompressError> {
        if matches!(compressor, Compressor::F16 {}) && crate::squares_and_largest(&x).1 > 65_504.0 {
            let text = "an element exceeds 65504, the largest f16; set `compression.kind = \"bf16\"`";
            return Err(CompressError::Bytes(text.into()));
        }
        let ErrorFeedback { given_back, residual } = feedback;
        let mut words = vec![0.0_f32; compressor.size(&self.matrices, x.len()).div_ceil(4)];
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut words);
        if let Some(dense) = DenseCodec::new(compressor, x.len()) {
            let mut error = given_back.then(|| Vec::with_capacity(x.len()));
            dense.round_trip(&mut x, residual, seed, bytes, error.as_mut());
            return Ok(EncodedVector { words, decoded: x, residual: error });
        }
        let sent = CompressedUpdate::compress(compressor, &x, residual, &self.matrices, seed)?;
        bytes[..sent.bytes.len()].copy_from_slice(&sent.bytes);
        Ok(EncodedVector { words, decoded: sent.decoded, residual: given_back.then_some(sent.residual) })
    }

    /// Decodes an upload and returns its vectors concatenated.
    ///
    /// # Errors
    /// If `words` is not a valid encoding for this compressor and upload layout.
    pub fn unpack(&self, words: &[f32]) -> Result<Vec<f32>, CompressError> {
        let bytes: &[u8] = bytemuck::cast_slice(words);
        let mut values = Vec::new();
        for (&(name, length), range) in self.shapes.iter().zip(self.byte_ranges(words)?) {
            let (compressor, own) = self.encoding_for(name, length);
            let mut decoded = compressor
                .decode(&bytes[range], &self.matrices, self.scalars(name, length))
                .map_err(|error| CompressError::Bytes(format!("`{name}`: {error}")))?;
            if let Some(own) = own {
                decoded = own.expand_shared(&decoded);
            }
            // Most uploads have one vector, which this avoids copying.
            if values.is_empty() { values = decoded } else { values.extend_from_slice(&decoded) }
        }
        Ok(values)
    }

    /// Returns whether uploads can be decoded range by range, with [`Self::dense_upload`].
    pub fn is_dense(&self) -> bool {
        self.own.is_none() && DenseCodec::new(self.compressor, self.length).is_some()
    }

    /// Checks an upload like [`Self::unpack`], but leaves it encoded.
    ///
    /// # Errors
    /// If `words` is not a valid encoding for this compressor and upload layout.
    ///
    /// # Panics
    /// If the codec is not [dense](Self::is_dense).
    pub fn dense_upload(&self, words: Vec<f32>) -> Result<DenseUpload, CompressError> {
        let vectors = self.shapes.iter().zip(self.byte_ranges(&words)?).map(|(&(name, length), bytes)| {
            let codec =
                DenseCodec::new(self.encoding_for(name, length).0, length).filter(|_| self.is_dense());
            DenseVector { codec: codec.expect("the codec is dense"), length, bytes }
        });
        Ok(DenseUpload { vectors: vectors.collect(), words })
    }

    /// Checks an upload's length and padding, and returns where each vector's bytes are.
    fn byte_ranges(&self, words: &[f32]) -> Result<Vec<Range<usize>>, CompressError> {
        let mut rest = words;
        let mut ranges = Vec::new();
        for &(name, length) in &self.shapes {
            let size = self.size(name, length);
            let wrong = |detail: String| CompressError::Bytes(format!("`{name}`: {detail}"));
            let Some((part, after)) = rest.split_at_checked(size.div_ceil(4)) else {
                return Err(wrong(format!("{} words are left, expected {}", rest.len(), size.div_ceil(4))));
            };
            if bytemuck::cast_slice::<f32, u8>(part)[size..].iter().any(|byte| *byte != 0) {
                return Err(wrong("the padding is not zero".into()));
            }
            let start = 4 * (words.len() - rest.len());
            ranges.push(start..start + size);
            rest = after;
        }
        if rest.is_empty() {
            Ok(ranges)
        } else {
            Err(CompressError::Bytes(format!("{} unexpected trailing words", rest.len())))
        }
    }

    /// Returns whether a vector holds model parameters, as opposed to buffers or a vector of another length.
    fn is_of_model(&self, name: &str, length: usize) -> bool {
        name != BUFFERS && length == self.length
    }

    /// Returns the compressor for a vector of the upload, and the personal tensors to leave out of it.
    fn encoding_for(&self, name: &str, length: usize) -> (Compressor, Option<&PersonalLayers>) {
        if self.is_of_model(name, length) {
            (self.compressor, self.own.as_ref())
        } else {
            (Compressor::None {}, None)
        }
    }

    /// Returns how many elements of a vector are sent.
    fn scalars(&self, name: &str, length: usize) -> usize {
        if self.is_of_model(name, length) { self.travelling } else { length }
    }

    /// Returns the encoded size of a vector in bytes.
    fn size(&self, name: &str, length: usize) -> usize {
        self.encoding_for(name, length).0.size(&self.matrices, self.scalars(name, length))
    }
}

/// Support for random-k uploads in which all workers keep the same positions, sampled from a common seed. The
/// kept values can be summed without decoding.
impl UploadCodec {
    /// Returns the name of each vector and the number of values kept from it.
    pub fn kept_lengths(&self) -> Vec<(&'static str, usize)> {
        let left = |&(name, length)| (name, self.sampled_count(name, length).unwrap_or(length));
        self.shapes.iter().map(left).collect()
    }

    /// Extracts the kept values from an unmasked encoded upload and concatenates them.
    ///
    /// # Panics
    /// If there are fewer words than [`Self::wire_lengths`] specifies.
    pub fn values(&self, words: &[f32]) -> Vec<f32> {
        let mut rest = words;
        let mut values = Vec::new();
        for &(name, length) in &self.shapes {
            let (part, after) = rest.split_at(self.size(name, length).div_ceil(4));
            let seed = self.sampled_count(name, length).map_or(0, |_| sparse::SEED_WORDS);
            values.extend_from_slice(&part[seed..]);
            rest = after;
        }
        values
    }

    /// Returns the positions of a vector's kept values and its full length, or `None` if the vector is sent
    /// whole.
    pub fn kept_positions(&self, name: &str, seed: u64) -> Option<(Vec<usize>, usize)> {
        let (_, length) = *self.shapes.iter().find(|(known, _)| *known == name)?;
        Some((sparse::sample_indices(self.sampled_count(name, length)?, length, seed), length))
    }

    /// Returns the number of sampled positions in a vector, or `None` if it is sent whole.
    fn sampled_count(&self, name: &str, length: usize) -> Option<usize> {
        match self.encoding_for(name, length).0 {
            Compressor::RandomK { ratio, .. } => Some(kept_count(ratio, length)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compress::tests::all;

    const TENSORS: [&[usize]; 3] = [&[9, 5, 2], &[7], &[]];
    const D: usize = 98;

    fn packing(compressor: Compressor) -> UploadCodec {
        let tensors = TENSORS.map(<[usize]>::to_vec);
        UploadCodec::for_uploads(compressor, true, vec![("delta", D), ("steps", 1)], &tensors).unwrap()
    }

    fn some(salt: u64) -> Vec<f32> {
        (0..D as u64).map(|i| crate::seed::unit_interval(crate::seed::mix(salt ^ i)) as f32 - 0.4).collect()
    }

    #[test]
    fn an_encoded_upload_has_the_declared_lengths() {
        for compressor in all() {
            let packing = packing(compressor);
            let delta = packing.pack(&some(3), Some(&some(4)), 7).unwrap();
            let steps = packing.pack(&[5.0], None, 8).unwrap();
            let lengths = packing.wire_lengths().iter().map(|(_, words)| *words).collect::<Vec<_>>();
            assert_eq!([delta.words.len(), steps.words.len()][..], lengths, "{compressor:?}");
            assert_eq!((steps.decoded, steps.residual), (vec![5.0], None), "a scalar is not touched");
            assert_eq!(delta.residual.map(|lost| lost.len()), Some(D));
            let values = packing.unpack(&[delta.words, steps.words].concat()).unwrap();
            assert_eq!(values, [delta.decoded, vec![5.0]].concat(), "{compressor:?}");
        }
    }

    #[test]
    fn personal_layers_are_not_uploaded() {
        let tensors = [("a", 90), ("b", 7), ("c", 1)].map(|(name, length)| (name.to_owned(), length));
        let own = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
            PersonalLayers::new(&names, &tensors).unwrap().unwrap()
        };
        let (shared, words) =
            (UploadCodec::for_uploads(Compressor::None {}, false, Vec::new(), &[vec![9, 10]]), 90);
        let shared = UploadCodec { shapes: vec![("delta", words), ("steps", 1)], ..shared.unwrap() };
        for compressor in all() {
            let alone = UploadCodec { compressor, feedback: true, ..shared.clone() };
            let parts = packing(compressor).without(own(&["b", "c"]));
            let packed = parts.pack(&some(3), Some(&some(4)), 7).unwrap();
            let cut = alone.pack(&some(3)[..words], Some(&some(4)[..words]), 7).unwrap();
            assert_eq!(
                (&packed.words, parts.wire_lengths()),
                (&cut.words, alone.wire_lengths()),
                "{compressor:?}"
            );
            assert_eq!(packed.decoded, [&cut.decoded[..], &[0.0; 8]].concat());
            assert_eq!(packed.residual.unwrap(), [&cut.residual.unwrap()[..], &[0.0; 8]].concat());
            let values = parts.unpack(&[&packed.words[..], &[5.0]].concat()).unwrap();
            assert_eq!(values, [&packed.decoded[..], &[5.0]].concat());
            let short = parts.pack(&some(3), Some(&[1.0]), 7).unwrap_err().to_string();
            assert!(short.contains("the residual has length 1, expected 98"), "{short}");
            let nothing = packing(compressor).without(own(&["*"]));
            let packed = nothing.pack(&some(3), None, 7).unwrap();
            assert_eq!(packed.words.len(), nothing.wire_lengths()[0].1, "{compressor:?}");
            assert_eq!(packed.decoded, [0.0; D]);
            assert_eq!(nothing.unpack(&[&packed.words[..], &[5.0]].concat()).unwrap()[..D], [0.0; D]);
        }
    }

    #[test]
    fn buffers_are_sent_uncompressed_even_if_as_long_as_the_weights() {
        for compressor in all() {
            let alone = packing(compressor);
            let shapes = vec![(BUFFERS, D), ("delta", D), ("steps", 1)];
            let with_buffers = UploadCodec { shapes, ..alone.clone() };
            let delta = with_buffers.pack(&some(3), None, 7).unwrap();
            assert_eq!(
                with_buffers.wire_lengths(),
                [&[(BUFFERS, D)], &alone.wire_lengths()[..]].concat(),
                "{compressor:?}"
            );
            let values = with_buffers.unpack(&[some(5), delta.words, vec![5.0]].concat()).unwrap();
            assert_eq!(values, [some(5), delta.decoded, vec![5.0]].concat(), "{compressor:?}");
        }
    }

    #[test]
    fn values_at_shared_positions_reconstruct_the_decoded_upload() {
        for unbiased in [false, true] {
            let packing = packing(Compressor::RandomK { ratio: 0.2, unbiased });
            assert_eq!(packing.kept_lengths(), [("delta", 20), ("steps", 1)]);
            assert_eq!(packing.kept_positions("steps", 7), None);
            let packed = packing.pack(&some(3), None, 7).unwrap();
            let values = packing.values(&[&packed.words[..], &[5.0]].concat());
            assert_eq!((values.len(), values[20]), (21, 5.0));
            let (places, length) = packing.kept_positions("delta", 7).unwrap();
            let mut whole = vec![0.0; length];
            places.iter().zip(values).for_each(|(place, value)| whole[*place] = value);
            assert_eq!(whole, packed.decoded);
        }
    }

    #[test]
    fn malformed_encoded_uploads_are_refused() {
        let packing = packing(Compressor::Sign { block: 64 });
        let mut words = packing.pack(&some(1), None, 1).unwrap().words;
        words.extend(packing.pack(&[5.0], None, 1).unwrap().words);
        let refused = |words: &[f32]| packing.unpack(words).unwrap_err().to_string();
        assert!(refused(&words[..words.len() - 1]).contains("`steps`: 0 words are left"));
        assert!(refused(&[&words[..], &[0.0]].concat()).contains("trailing words"));
        // Two scales and 98 bits leave two bytes of padding in the last word.
        let at = words.len() - 2;
        words[at] = f32::from_bits(words[at].to_bits() | 1 << 31);
        assert!(refused(&words).contains("padding"), "{}", refused(&words));
    }
}
