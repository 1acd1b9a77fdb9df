//! Wire format of a run's vectors, which are either uncompressed or encoded by the run's compressor.

use algorithms::compress::{CompressError, UploadCodec};
use gossip::machine::Payload;
use spec::MixingSpec;

/// The valid payload lengths of a run, and its compression codec.
#[derive(Debug)]
pub struct WireFormat {
    /// Length of the model, d.
    pub(crate) parameters: usize,
    /// Length of an uncompressed payload.
    scalars: usize,
    packing: Option<(UploadCodec, usize)>,
    /// Whether a packed payload holds bfloat16 values instead of a compressed difference.
    is_bf16: bool,
}

impl WireFormat {
    /// Creates the wire format for a run and a model with these tensor shapes.
    ///
    /// # Errors
    /// Fails if a compressor setting is out of range.
    pub fn new(mixing: &MixingSpec, tensors: &[Vec<usize>]) -> Result<Self, CompressError> {
        let parameters = tensors.iter().map(|dimensions| dimensions.iter().product::<usize>()).sum();
        let packing = |compressor| {
            let packing =
                UploadCodec::for_uploads(compressor, false, vec![("difference", parameters)], tensors)?;
            let words = packing.wire_lengths().iter().map(|(_, words)| *words).sum();
            Ok((packing, words))
        };
        let packing = mixing.compressor.filter(|_| mixing.sends_differences()).map(packing).transpose()?;
        Ok(Self {
            parameters,
            scalars: mixing.scalars(parameters),
            packing,
            is_bf16: mixing.has_bf16_transfers(),
        })
    }

    /// Creates the format of a run whose peers download whole models only.
    pub(crate) fn uncompressed(parameters: usize) -> Self {
        Self { parameters, scalars: parameters, packing: None, is_bf16: false }
    }

    /// Returns a payload's length in 32-bit words, or `None` if it is `packed` and the run has no compressor.
    pub(crate) fn length(&self, packed: bool) -> Option<usize> {
        if packed && self.is_bf16 {
            return Some(self.scalars.div_ceil(2));
        }
        if packed { self.packing.as_ref().map(|(_, words)| *words) } else { Some(self.scalars) }
    }

    /// Compresses a difference vector if the run uses compression.
    ///
    /// # Errors
    /// Fails if its length differs from the model's.
    pub fn pack(&self, difference: &[f32], seed: u64) -> Result<Payload<f32>, CompressError> {
        let Some((packing, _)) = &self.packing else { return Ok(difference.to_vec().into()) };
        let packed = packing.pack(difference, None, seed)?;
        Ok(Payload::packed(packed.decoded, packed.words.iter().map(|word| word.to_bits()).collect()))
    }

    /// Decodes a received payload.
    ///
    /// # Errors
    /// Fails if the words are not valid output of the run's compressor.
    pub(crate) fn payload(&self, words: Vec<f32>, packed: bool) -> Result<Payload<f32>, CompressError> {
        match &self.packing {
            Some((packing, _)) if packed => {
                let values = packing.unpack(&words)?;
                Ok(Payload::packed(values, words.iter().map(|word| word.to_bits()).collect()))
            }
            None if packed && self.is_bf16 => {
                Ok(Payload::from_bf16(words.into_iter().map(f32::to_bits).collect(), self.scalars))
            }
            _ => Ok(words.into()),
        }
    }
}

/// Returns the 32-bit words to send for a payload.
pub(crate) fn wire_words(payload: &Payload<f32>) -> &[f32] {
    payload.words().map_or(&**payload, bytemuck::cast_slice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::RunSpec;

    #[test]
    fn compressed_differences_round_trip() {
        let run = "name='c'\nmode='decentralised'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='d'\n\
                   [algorithm]\nkind='choco-sgd'\ncompressor={kind='top-k',ratio=0.1}\n[topology]\n\
                   kind='ring'\nnodes=4\n";
        let mixing = RunSpec::from_toml(run).unwrap().mixing().unwrap();
        let form = WireFormat::new(&mixing, &[vec![10, 10], vec![10]]).unwrap();
        let difference: Vec<f32> = (0..110).map(|k| k as f32).collect();
        let payload = form.pack(&difference, 1).unwrap();
        let sent = wire_words(&payload).to_vec();
        assert_eq!((form.length(true), form.length(false)), (Some(sent.len()), Some(110)));
        assert!(sent.len() < 18, "11 values and a map of 110 bits: {}", sent.len());
        assert_eq!(payload.iter().filter(|value| **value != 0.0).count(), 11);
        assert_eq!(form.payload(sent.clone(), true).unwrap(), payload);
        assert!(form.payload(sent[1..].to_vec(), true).is_err());
        assert_eq!(form.payload(difference.clone(), false).unwrap(), difference.into());
    }
}
