//! Writes tensors in the number formats of exported models, and lays out safetensors files.
//!
//! The safetensors crate is not used for writing. It needs whole tensors in memory, and orders metadata at random.

use crate::{
    error::{Failure, FailureCode, Result},
    output,
};
use half::{f16, slice::HalfFloatSliceExt};
use serde_json::{Value, json};
use std::path::Path;
use transformer::{NamedTensor, TensorInfo, WeightFormat};

/// The number of values that share a scale in `Q8_0`.
pub(crate) const Q8_BLOCK: usize = 32;

/// The type of a tensor in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dtype {
    F32,
    F16,
    Bf16,
    /// Only in GGUF files.
    Q8,
}

impl Dtype {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::F32 => "f32",
            Self::F16 => "f16",
            Self::Bf16 => "bf16",
            Self::Q8 => "q8_0",
        }
    }

    /// Parses `--dtype`. The first of the `accepted` types is the default.
    pub(crate) fn parse(name: Option<&str>, accepted: &[Self]) -> Result<Self> {
        let found =
            accepted.iter().find(|dtype| name.is_none_or(|name| dtype.name().eq_ignore_ascii_case(name)));
        found.copied().ok_or_else(|| {
            let names: Vec<&str> = accepted.iter().map(|dtype| dtype.name()).collect();
            let name = name.unwrap_or_default();
            Failure::usage(format!("--dtype is `{name}`; this format accepts {}", names.join(", ")))
        })
    }

    pub(crate) fn bytes(self, values: usize) -> usize {
        match self {
            Self::F32 => 4 * values,
            Self::F16 | Self::Bf16 => 2 * values,
            Self::Q8 => values / Q8_BLOCK * (Q8_BLOCK + 2),
        }
    }

    /// Encodes whole rows of the tensor `name`.
    pub(crate) fn encode(self, name: &str, values: &[f32]) -> Result<Vec<u8>> {
        Ok(match self {
            Self::F32 => WeightFormat::F32.encode(values),
            Self::Bf16 => WeightFormat::Bf16.encode(values),
            Self::Q8 => WeightFormat::Q8.encode(values),
            Self::F16 => {
                let mut halves = vec![f16::ZERO; values.len()];
                halves.convert_from_f32_slice(values);
                if halves.iter().any(|value| value.is_infinite()) {
                    let text = format!("`{name}` has values that are too large for f16; use `--dtype bf16`");
                    return Err(Failure::new(FailureCode::Data, text));
                }
                bytemuck::cast_slice(&halves).to_vec()
            }
        })
    }
}

/// Returns the bytes that precede the data of `tensors`. `metadata` is an object of strings.
pub(crate) fn safetensors_header(tensors: &[TensorInfo], dtype: Dtype, metadata: &Value) -> Vec<u8> {
    let mut header = json!({"__metadata__": metadata});
    let mut start = 0;
    for tensor in tensors {
        let end = start + dtype.bytes(tensor.elements());
        header[&tensor.name] = json!({"dtype": dtype.name().to_uppercase(), "shape": tensor.shape, "data_offsets": [start, end]});
        start = end;
    }
    let mut text = header.to_string().into_bytes();
    text.resize(text.len().next_multiple_of(8), b' ');
    [&(text.len() as u64).to_le_bytes(), &text[..]].concat()
}

/// Writes 32-bit tensors in the given order.
pub(crate) fn write_safetensors(path: &Path, tensors: &[NamedTensor], metadata: &Value) -> Result<()> {
    let info = |tensor: &NamedTensor| TensorInfo { name: tensor.name.clone(), shape: tensor.shape.clone() };
    let header = safetensors_header(&tensors.iter().map(info).collect::<Vec<_>>(), Dtype::F32, metadata);
    output::stream_file(path, |write| {
        write(&header)?;
        tensors.iter().try_for_each(|tensor| write(bytemuck::cast_slice(&tensor.values)))
    })
}
