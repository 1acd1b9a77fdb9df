//! Writes the header of a model's safetensors file. The safetensors crate is not used, because it takes
//! metadata as a hash map and would give equal models different bytes.
//!
//! To keep every tensor aligned, 8-byte constants come first, then weights and buffers, then narrower
//! constants.

use proto::{
    digest::Digest,
    model::{ConstantTensor, ModelError, ModelParts, element_bytes},
    v1::ExportHeader,
};
use serde_json::json;
use std::collections::BTreeMap;

/// The header's tensor entries, laid out in file order.
#[derive(Default)]
struct HeaderEntries {
    map: serde_json::Map<String, serde_json::Value>,
    end: usize,
}

impl HeaderEntries {
    fn add(&mut self, constant: &ConstantTensor) -> Result<(), ModelError> {
        let ConstantTensor { name, shape, element } = constant;
        let start = self.end;
        self.end += constant.bytes()?;
        let entry = json!({"dtype": element, "shape": shape, "data_offsets": [start, self.end]});
        let before = self.map.insert(name.clone(), entry);
        before.map_or(Ok(()), |_| Err(ModelError::Twice(name.clone())))
    }

    fn add_f32_tensor(&mut self, name: &str, shape: &[usize]) -> Result<(), ModelError> {
        self.add(&ConstantTensor { name: name.to_owned(), shape: shape.to_vec(), element: "F32".to_owned() })
    }
}

fn parts(header: &ExportHeader) -> ModelParts {
    let tensors = header.tensors.iter().map(|tensor| {
        let shape = tensor.shape.iter().map(|extent| usize::try_from(*extent).unwrap_or(usize::MAX));
        (tensor.name.clone(), shape.collect())
    });
    let others = header.parts.as_ref().map(ModelParts::from).unwrap_or_default();
    ModelParts { tensors: tensors.collect(), ..others }
}

/// Splits the constants into those before the weights and those after the buffers.
fn split(constants: &[ConstantTensor]) -> (&[ConstantTensor], &[ConstantTensor]) {
    let is_wide = |constant: &ConstantTensor| element_bytes(&constant.element) == Some(8);
    constants.split_at(constants.iter().take_while(|constant| is_wide(constant)).count())
}

/// Returns the file header: the length of the JSON, followed by the JSON.
pub(super) fn head(header: &ExportHeader, digest: Digest) -> Result<Vec<u8>, ModelError> {
    let parts = parts(header);
    let mut metadata = BTreeMap::from([
        ("format", "pt".to_owned()),
        ("run", header.run.clone()),
        ("name", header.name.clone()),
        ("digest", digest.to_string()),
    ]);
    let average = Some(header.average.clone()).filter(|name| !name.is_empty());
    metadata.extend(average.map(|name| ("average", name)));
    metadata.extend(header.round.map(|round| ("round", round.to_string())));
    let notes = [("schema", &header.schema), ("network", &header.network), ("sequence", &header.sequence)];
    metadata.extend(
        notes.into_iter().filter(|(_, text)| !text.is_empty()).map(|(key, text)| (key, text.clone())),
    );
    if header.parts.is_some() {
        let names =
            |named: &[(String, Vec<usize>)]| named.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
        let constants: Vec<&str> =
            parts.file.constants.iter().map(|constant| constant.name.as_str()).collect();
        let tied: BTreeMap<&String, &String> = parts.file.tied.iter().map(|(name, of)| (name, of)).collect();
        metadata.insert("buffers", json!(names(&parts.buffers)).to_string());
        metadata.insert("constants", json!(constants).to_string());
        metadata.insert("frozen", json!(parts.frozen).to_string());
        metadata.insert("tied", json!(tied).to_string());
    }
    let mut entries = HeaderEntries::default();
    entries.map.insert("__metadata__".to_owned(), json!(metadata));
    let (wide, narrow) = split(&parts.file.constants);
    wide.iter().try_for_each(|constant| entries.add(constant))?;
    let mut moving = parts.tensors.iter().chain(&parts.buffers);
    moving.try_for_each(|(name, shape)| entries.add_f32_tensor(name, shape))?;
    narrow.iter().try_for_each(|constant| entries.add(constant))?;
    let mut text = serde_json::Value::Object(entries.map).to_string();
    // The format requires the data to be aligned to 8 bytes.
    text.extend(std::iter::repeat_n(' ', text.len().next_multiple_of(8) - text.len()));
    Ok([&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat())
}

/// Returns the bytes of the constants before the weights, and of those after the buffers.
pub(super) fn constants<'a>(header: &ExportHeader, values: &'a [f32]) -> Result<[&'a [u8]; 2], ModelError> {
    let constants = parts(header).file.constants;
    let length =
        |of: &[ConstantTensor]| of.iter().map(ConstantTensor::bytes).sum::<Result<usize, ModelError>>();
    let (wide, narrow) = split(&constants);
    let wide = length(wide)?;
    let narrow = length(narrow)?;
    let all: &[u8] = bytemuck::cast_slice(values);
    let lost =
        || ModelError::Length { got: values.len() as u64, expected: (wide + narrow).div_ceil(4) as u64 };
    let (wide, rest) = all.split_at_checked(wide).ok_or_else(lost)?;
    Ok([wide, rest.get(..narrow).ok_or_else(lost)?])
}
