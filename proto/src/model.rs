//! The wire format of an initial model: its tensor layout, and its values in up to three vectors.
//!
//! Operators upload it from a file, and workers upload it from their model. Both use the ordinary upload
//! messages.

use crate::{
    digest::Digest,
    limits::PARAMETERS_MAX,
    v1::{self, ElementType},
};
use algorithms::{MODEL, Vector, Vectors};
use serde::{Deserialize, Serialize};
use spec::{is_buffer_hash, pretrained::is_base_record};
use std::{collections::BTreeSet, sync::Arc};

/// Name of the vector that holds the buffers, which the forward pass updates.
pub use algorithms::model_buffers::BUFFERS;
/// Name of the vector that holds the constant tensors.
pub const CONSTANTS: &str = "constants";

/// Names and shapes of tensors, in their order in a vector.
pub type Tensors = Vec<(String, Vec<usize>)>;

/// The tensor layout of a model, without values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelParts {
    /// Trainable tensors.
    pub tensors: Tensors,
    /// Tensors that the forward pass updates, such as BatchNorm's running means.
    pub buffers: Tensors,
    /// Names and checksums of the frozen tensors, which must be identical on every worker.
    pub frozen: Vec<(String, String)>,
    /// Parts that are needed only to export the model to a file.
    pub file: FileParts,
}

/// The parts of a model file other than trainable tensors and buffers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileParts {
    /// Tensors that never change, such as counters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constants: Vec<ConstantTensor>,
    /// Tied tensors, as pairs of an alias and the name of the tensor that holds the values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tied: Vec<(String, String)>,
}

/// A constant tensor of any element type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConstantTensor {
    /// Name of the tensor.
    pub name: String,
    /// Dimensions of the tensor.
    pub shape: Vec<usize>,
    /// Element type, using the safetensors name.
    pub element: String,
}

/// A model's layout and initial values.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InitialModelData {
    /// The tensor layout.
    pub parts: ModelParts,
    /// Values of the trainable tensors.
    pub weights: Vec<f32>,
    /// Values of the buffers.
    pub buffers: Vec<f32>,
    /// Concatenated bytes of the constants, padded with zeros to a multiple of four bytes.
    pub constants: Vec<f32>,
}

/// The reason an upload is not a valid model.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModelError {
    /// The header lists no trainable tensors.
    #[error("the header lists no trainable tensor")]
    Empty,
    /// Two tensors have the same name.
    #[error("two tensors are called `{0}`")]
    Twice(String),
    /// A tensor has an unknown element type.
    #[error("tensor `{name}` has elements of type `{element}`, expected one of the safetensors format's")]
    Element {
        /// Name of the tensor.
        name: String,
        /// Type of its elements.
        element: String,
    },
    /// The model exceeds the maximum number of elements.
    #[error("the model has more than {PARAMETERS_MAX} scalars")]
    TooLarge,
    /// The number of values does not match the tensor shapes.
    #[error("{got} scalars, but the tensors have {expected}")]
    Length {
        /// Number of elements supplied.
        got: u64,
        /// Number of elements that the shapes require.
        expected: u64,
    },
}

/// Number of elements in each of a model's vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct VectorLengths {
    weights: usize,
    buffers: usize,
    constants: usize,
}

impl VectorLengths {
    fn all(self) -> usize {
        self.weights + self.buffers + self.constants
    }
}

impl ConstantTensor {
    /// Returns the size of the tensor in bytes.
    ///
    /// # Errors
    /// Fails if the element type is unknown or the tensor is too large.
    pub fn bytes(&self) -> Result<usize, ModelError> {
        let size = element_bytes(&self.element);
        let size = size
            .ok_or_else(|| ModelError::Element { name: self.name.clone(), element: self.element.clone() })?;
        Ok(count(&self.shape)? * size)
    }
}

/// Returns the size in bytes of a safetensors element type.
pub fn element_bytes(element: &str) -> Option<usize> {
    match element {
        "F64" | "I64" | "U64" | "C64" => Some(8),
        "F32" | "I32" | "U32" => Some(4),
        "F16" | "BF16" | "I16" | "U16" => Some(2),
        "BOOL" | "I8" | "U8" | "F8_E4M3" | "F8_E5M2" => Some(1),
        _ => None,
    }
}

fn count(shape: &[usize]) -> Result<usize, ModelError> {
    let all = shape.iter().try_fold(1_usize, |product, &extent| product.checked_mul(extent));
    all.filter(|all| *all as u64 <= PARAMETERS_MAX).ok_or(ModelError::TooLarge)
}

fn sum(lengths: impl Iterator<Item = Result<usize, ModelError>>) -> Result<usize, ModelError> {
    lengths.into_iter().try_fold(0, |sum: usize, next| {
        Some(sum + next?).filter(|sum| *sum as u64 <= PARAMETERS_MAX).ok_or(ModelError::TooLarge)
    })
}

impl ModelParts {
    fn lengths(&self) -> Result<VectorLengths, ModelError> {
        let scalars = |tensors: &Tensors| sum(tensors.iter().map(|(_, shape)| count(shape)));
        Ok(VectorLengths {
            weights: scalars(&self.tensors)?,
            buffers: scalars(&self.buffers)?,
            constants: sum(self.file.constants.iter().map(ConstantTensor::bytes))?.div_ceil(4),
        })
    }

    /// Returns the number of elements in the vectors of weights, buffers and constants.
    ///
    /// # Errors
    /// Fails if a constant has an unknown type, or the model is too large.
    pub fn vector_lengths(&self) -> Result<[usize; 3], ModelError> {
        self.lengths().map(|VectorLengths { weights, buffers, constants }| [weights, buffers, constants])
    }

    fn check_names(&self) -> Result<(), ModelError> {
        let moving = self.tensors.iter().chain(&self.buffers).map(|(name, _)| name);
        let constants = self.file.constants.iter().map(|constant| &constant.name);
        let others = self.frozen.iter().chain(&self.file.tied).map(|(name, _)| name);
        let mut seen = BTreeSet::new();
        let twice = moving.chain(constants).chain(others).find(|name| !seen.insert(*name));
        twice.map_or(Ok(()), |name| Err(ModelError::Twice(name.clone())))
    }
}

impl InitialModelData {
    /// Returns the header and payload for uploading this model to a coordinator. A worker must then fill in
    /// `run` and `worker`.
    pub fn offer(self) -> (v1::UploadHeader, Vectors) {
        let model = Some(v1::ModelParts::from(&self.parts));
        let all = [(MODEL, self.weights), (BUFFERS, self.buffers), (CONSTANTS, self.constants)];
        let filled = all.into_iter().filter(|(name, vector)| *name == MODEL || !vector.is_empty());
        let vectors: Vectors = filled.map(|(name, vector)| (name.to_owned(), Arc::new(vector))).collect();
        let mut hasher = blake3::Hasher::new();
        for vector in vectors.values() {
            hasher.update(bytemuck::cast_slice(vector));
        }
        let shape = |(name, vector): (&String, &Vector)| v1::VectorShape {
            name: name.clone(),
            length: vector.len() as u64,
            element: if name == CONSTANTS { ElementType::Bytes } else { ElementType::F32 }.into(),
        };
        let header = v1::UploadHeader {
            vectors: vectors.iter().map(shape).collect(),
            digest: Digest(*hasher.finalize().as_bytes()).0.to_vec(),
            model,
            ..v1::UploadHeader::default()
        };
        (header, vectors)
    }

    /// Builds a model from its layout and an uploaded payload.
    ///
    /// # Errors
    /// Fails if the payload length does not match the layout.
    pub fn read(parts: ModelParts, mut payload: Vec<f32>) -> Result<Self, ModelError> {
        let VectorLengths { buffers, constants, .. } = check_length(&parts, payload.len() as u64)?;
        let mut front = payload.drain(..buffers + constants);
        let values = front.by_ref().take(buffers).collect();
        let words = front.collect();
        Ok(Self { parts, weights: payload, buffers: values, constants: words })
    }
}

fn check_length(parts: &ModelParts, got: u64) -> Result<VectorLengths, ModelError> {
    let lengths = parts.lengths()?;
    let expected = lengths.all() as u64;
    if got == expected { Ok(lengths) } else { Err(ModelError::Length { got, expected }) }
}

/// Returns the layout that a header announces and the number of elements in its payload.
///
/// # Errors
/// Fails if the header has no model or the model is invalid.
pub fn announced_layout(header: &v1::UploadHeader) -> Result<(ModelParts, usize), ModelError> {
    let parts = ModelParts::from(header.model.as_ref().ok_or(ModelError::Empty)?);
    if parts.tensors.is_empty() {
        return Err(ModelError::Empty);
    }
    parts.check_names()?;
    let got = header.vectors.iter().fold(0_u64, |sum, vector| sum.saturating_add(vector.length));
    let length = check_length(&parts, got)?.all();
    Ok((parts, length))
}

fn to_wire(tensors: &Tensors) -> Vec<v1::Tensor> {
    let shape = |shape: &[usize]| shape.iter().map(|extent| *extent as u64).collect();
    tensors.iter().map(|(name, of)| v1::Tensor { name: name.clone(), shape: shape(of) }).collect()
}

/// Converts a shape to `usize`. Dimensions that do not fit saturate, and so fail the later size check.
fn extents(shape: &[u64]) -> Vec<usize> {
    shape.iter().map(|extent| usize::try_from(*extent).unwrap_or(usize::MAX)).collect()
}

fn from_wire(tensors: &[v1::Tensor]) -> Tensors {
    tensors.iter().map(|tensor| (tensor.name.clone(), extents(&tensor.shape))).collect()
}

impl From<&(String, String)> for v1::FrozenTensor {
    fn from(entry: &(String, String)) -> Self {
        let (name, hash) = entry;
        Self { name: name.clone(), mark: hash.clone() }
    }
}

impl From<&v1::FrozenTensor> for (String, String) {
    fn from(tensor: &v1::FrozenTensor) -> Self {
        (tensor.name.clone(), tensor.mark.clone())
    }
}

impl From<&ModelParts> for v1::ModelParts {
    fn from(parts: &ModelParts) -> Self {
        let constant = |constant: &ConstantTensor| v1::ConstantTensor {
            name: constant.name.clone(),
            shape: constant.shape.iter().map(|extent| *extent as u64).collect(),
            element: constant.element.clone(),
        };
        let tied =
            |(name, tensor): &(String, String)| v1::TiedTensor { name: name.clone(), tensor: tensor.clone() };
        Self {
            tensors: to_wire(&parts.tensors),
            buffers: to_wire(&parts.buffers),
            constants: parts.file.constants.iter().map(constant).collect(),
            frozen: parts
                .frozen
                .iter()
                .filter(|entry| !is_buffer_hash(entry) && !is_base_record(entry))
                .map(Into::into)
                .collect(),
            buffer_hashes: parts
                .frozen
                .iter()
                .filter(|entry| is_buffer_hash(entry))
                .map(Into::into)
                .collect(),
            // Workers compare the entries of the two lists above, but must not compare this one.
            tied: parts
                .file
                .tied
                .iter()
                .chain(parts.frozen.iter().filter(|entry| is_base_record(entry)))
                .map(tied)
                .collect(),
        }
    }
}

impl From<&v1::ModelParts> for ModelParts {
    fn from(parts: &v1::ModelParts) -> Self {
        let constant = |constant: &v1::ConstantTensor| ConstantTensor {
            name: constant.name.clone(),
            shape: extents(&constant.shape),
            element: constant.element.clone(),
        };
        let (base, tied): (Vec<_>, Vec<_>) =
            parts.tied.iter().map(|one| (one.name.clone(), one.tensor.clone())).partition(is_base_record);
        Self {
            tensors: from_wire(&parts.tensors),
            buffers: from_wire(&parts.buffers),
            frozen: parts.frozen.iter().chain(&parts.buffer_hashes).map(Into::into).chain(base).collect(),
            file: FileParts { constants: parts.constants.iter().map(constant).collect(), tied },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model() -> InitialModelData {
        let named = |name: &str, shape: &[usize]| (name.to_owned(), shape.to_vec());
        let constant = |name: &str, element: &str| ConstantTensor {
            name: name.into(),
            shape: vec![],
            element: element.into(),
        };
        let parts = ModelParts {
            tensors: vec![named("fc.weight", &[2, 3]), named("fc.bias", &[2])],
            buffers: vec![named("bn.mean", &[2])],
            frozen: vec![("base".into(), "0a".into()), ("buffer:mask".into(), "0b".into())],
            file: FileParts {
                constants: vec![constant("bn.count", "I64"), constant("mask", "BOOL")],
                tied: vec![("head.weight".into(), "fc.weight".into())],
            },
        };
        InitialModelData {
            parts,
            weights: (0..8).map(|i| i as f32).collect(),
            buffers: vec![0.5, 1.5],
            constants: vec![f32::from_bits(3), 0.0, f32::from_bits(1)],
        }
    }

    #[test]
    fn a_model_arrives_as_it_was_sent() {
        let (header, vectors) = model().offer();
        assert_eq!(header.model.as_ref().unwrap().frozen.len(), 1, "hashes of buffers have their own field");
        let (parts, length) = announced_layout(&header).unwrap();
        let payload: Vec<f32> = vectors.values().flat_map(|vector| vector.iter().copied()).collect();
        assert_eq!((payload.len(), Digest::hash_vector(&payload).0.to_vec()), (length, header.digest));
        assert_eq!(InitialModelData::read(parts, payload).unwrap(), model());
    }

    #[test]
    fn invalid_models_are_reported() {
        let refused = |change: fn(&mut v1::UploadHeader)| {
            let (mut header, _) = model().offer();
            change(&mut header);
            announced_layout(&header).unwrap_err().to_string()
        };
        assert!(refused(|header| header.model = None).contains("no trainable tensor"));
        assert!(
            refused(|header| header.vectors[0].length = 9).contains("20 scalars, but the tensors have 13")
        );
        let error = refused(|header| header.model.as_mut().unwrap().tensors[1].name = "mask".into());
        assert!(error.contains("two tensors are called `mask`"), "{error}");
        let error = refused(|header| header.model.as_mut().unwrap().tensors[0].shape = vec![u64::MAX, 2]);
        assert!(error.contains("more than"), "{error}");
        let error = refused(|header| header.model.as_mut().unwrap().constants[0].element = "I7".into());
        assert!(error.contains("`bn.count` has elements of type `I7`"), "{error}");
    }
}
