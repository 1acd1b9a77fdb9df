//! Finds and reads the tensors of a checkpoint in one or several safetensors files.
//!
//! Tensors are read in small pieces instead of being mapped, so loading needs no more memory than the result.

use crate::{Error, NamedTensor, Result, TensorInfo, modules::saved_name};
use kernels::transformer::decode::FloatFormat;
use safetensors::{Dtype, tensor::Metadata};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    ops::Range,
    path::{Path, PathBuf},
};

const SINGLE_FILE: &str = "model.safetensors";
const INDEX_FILE: &str = "model.safetensors.index.json";
/// The format's limit on the size of a header.
const MAX_HEADER_BYTES: u64 = 100_000_000;
/// The number of elements that are read and converted at a time.
const PIECE: usize = 1 << 16;

/// Returns the files that hold the weights of the checkpoint in `folder`, sorted by name.
pub fn weight_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let (single, index) = (folder.join(SINGLE_FILE), folder.join(INDEX_FILE));
    if single.exists() {
        return Ok(vec![single]);
    }
    if !index.exists() {
        return Err(Error::Checkpoint(format!(
            "{} has neither {SINGLE_FILE} nor {INDEX_FILE}; other formats are not read, so convert the model \
             with `save_pretrained` in transformers",
            folder.display()
        )));
    }
    let text = fs::read(&index).map_err(Error::reading(&index))?;
    let parsed: serde_json::Value = serde_json::from_slice(&text).map_err(|error| damaged(&index, &error))?;
    let map = parsed["weight_map"].as_object().ok_or_else(|| damaged(&index, &"it has no `weight_map`"))?;
    let mut files = BTreeSet::new();
    for value in map.values() {
        let is_plain = |name: &&str| {
            Path::new(name).file_name() == Some(name.as_ref()) && !name.contains(char::is_control)
        };
        let name = value.as_str().filter(is_plain);
        let outside = || damaged(&index, &format!("{value} is not the name of a file in the same folder"));
        files.insert(folder.join(name.ok_or_else(outside)?));
    }
    Ok(files.into_iter().collect())
}

/// Reads all tensors of one safetensors file, such as a PEFT adapter, sorted by name.
pub fn read_tensors(path: &Path) -> Result<Vec<NamedTensor>> {
    let read = |(name, stored): (String, StoredTensor)| {
        Ok(NamedTensor { name, values: stored.read()?, shape: stored.shape })
    };
    stored_tensors(path)?.into_iter().map(read).collect()
}

fn stored_tensors(path: &Path) -> Result<BTreeMap<String, StoredTensor>> {
    let (header, start) = read_header(path)?;
    let tensors = header.tensors().into_iter().map(|(name, info)| {
        let offset = start + info.data_offsets.0 as u64;
        (name, StoredTensor { path: path.to_owned(), offset, dtype: info.dtype, shape: info.shape.clone() })
    });
    Ok(tensors.collect())
}

fn damaged(path: &Path, problem: &dyn std::fmt::Display) -> Error {
    let problem: String = problem.to_string().chars().filter(|c| !c.is_control()).take(300).collect();
    Error::Checkpoint(format!("{} is damaged: {problem}; download it again", path.display()))
}

/// The location and type of a tensor.
#[derive(Debug, Clone)]
pub(crate) struct StoredTensor {
    path: PathBuf,
    offset: u64,
    dtype: Dtype,
    pub(crate) shape: Vec<usize>,
}

impl StoredTensor {
    pub(crate) fn has_shape(&self, shape: &[usize]) -> bool {
        self.shape == shape
    }

    fn format(&self) -> Option<FloatFormat> {
        match self.dtype {
            Dtype::F32 => Some(FloatFormat::F32),
            Dtype::F16 => Some(FloatFormat::F16),
            Dtype::BF16 => Some(FloatFormat::Bf16),
            _ => None,
        }
    }

    fn read(&self) -> Result<Vec<f32>> {
        self.read_range(0..self.shape.iter().product())
    }

    /// Reads some consecutive `elements`.
    fn read_range(&self, elements: Range<usize>) -> Result<Vec<f32>> {
        let format = self.format().ok_or_else(|| damaged(&self.path, &"a tensor has an unsupported type"))?;
        let failed = Error::reading(&self.path);
        let mut file = File::open(&self.path).map_err(&failed)?;
        let (count, size) = (elements.len(), format.size());
        file.seek(SeekFrom::Start(self.offset + (elements.start * size) as u64)).map_err(&failed)?;
        let mut values = Vec::new();
        values.try_reserve_exact(count).map_err(|_| failed(std::io::ErrorKind::OutOfMemory.into()))?;
        let mut buffer = vec![0; count.min(PIECE) * size];
        while values.len() < count {
            let bytes = &mut buffer[..(count - values.len()).min(PIECE) * size];
            file.read_exact(bytes).map_err(&failed)?;
            format.decode(bytes, &mut values);
        }
        Ok(values)
    }
}

/// The headers of a checkpoint's weight files.
#[derive(Debug, Clone, Default)]
pub(crate) struct Checkpoint {
    /// The base model's prefix, which a checkpoint without a head omits.
    prefix: &'static str,
    tensors: BTreeMap<String, StoredTensor>,
    /// The value of all elements, for each tensor that keeps its initialisation because it is not stored.
    constants: BTreeMap<String, f32>,
}

impl Checkpoint {
    pub(crate) fn open(folder: &Path, prefix: &'static str) -> Result<Self> {
        let mut tensors = BTreeMap::new();
        for path in weight_files(folder)? {
            for (name, stored) in
                stored_tensors(&path)?.into_iter().flat_map(|(name, stored)| split_swiglu(name, stored))
            {
                if tensors.insert(name.clone(), stored).is_some() {
                    return Err(damaged(&path, &format!("`{name}` is also in another file")));
                }
            }
        }
        Ok(Self { prefix, tensors, constants: BTreeMap::new() })
    }

    /// Finds a tensor under its module's name or any other name that `transformers` accepts for it.
    pub(crate) fn find(&self, name: &str) -> Option<&StoredTensor> {
        let tensorflow =
            name.replace("LayerNorm.weight", "LayerNorm.gamma").replace("LayerNorm.bias", "LayerNorm.beta");
        let multimodal = format!("language_model.{name}");
        [name, &saved_name(name), &tensorflow, &multimodal].into_iter().find_map(|name| {
            let unprefixed = name.strip_prefix(self.prefix).and_then(|rest| rest.strip_prefix('.'));
            self.tensors.get(name).or_else(|| self.tensors.get(unprefixed?))
        })
    }

    /// Makes `name` refer to the tensor `other` if the checkpoint has only the latter. Returns whether it
    /// did.
    pub(crate) fn tie(&mut self, name: &str, other: &str) -> bool {
        let stored = self.find(other).filter(|_| self.find(name).is_none()).cloned();
        stored.map(|stored| self.tensors.insert(name.to_owned(), stored)).is_some()
    }

    /// Gives all elements of `tensor` this `value` if the checkpoint lacks it.
    pub(crate) fn default_to(&mut self, tensor: &TensorInfo, value: f32) {
        if self.find(&tensor.name).is_none() {
            self.constants.insert(tensor.name.clone(), value);
        }
    }

    /// Checks that a tensor can be read.
    pub(crate) fn check(&self, tensor: &TensorInfo) -> Result<()> {
        if self.constants.contains_key(&tensor.name) { Ok(()) } else { self.require(tensor).map(drop) }
    }

    pub(crate) fn read(&self, tensor: &TensorInfo) -> Result<Vec<f32>> {
        self.read_range(tensor, 0..tensor.elements())
    }

    /// Reads some consecutive `elements` of a tensor.
    pub(crate) fn read_range(&self, tensor: &TensorInfo, elements: Range<usize>) -> Result<Vec<f32>> {
        match self.constants.get(&tensor.name) {
            Some(&value) => Ok(vec![value; elements.len()]),
            None => self.require(tensor)?.read_range(elements),
        }
    }

    /// Lists the stored tensors that none of the `used` ones refers to.
    pub(crate) fn unused(&self, used: &[TensorInfo]) -> Vec<TensorInfo> {
        let used = used.iter().filter_map(|tensor| self.find(&tensor.name));
        let used: BTreeSet<_> = used.map(|stored| (&stored.path, stored.offset)).collect();
        let unused = self.tensors.iter().filter(|(_, stored)| !used.contains(&(&stored.path, stored.offset)));
        unused.map(|(name, stored)| TensorInfo::new(name.clone(), &stored.shape)).collect()
    }

    /// Finds a tensor and checks its shape and type.
    fn require(&self, tensor: &TensorInfo) -> Result<&StoredTensor> {
        let TensorInfo { name, shape } = tensor;
        let problem = match self.find(name) {
            None => "is missing; check that config.json belongs to these weights".to_owned(),
            Some(stored) if stored.format().is_none() => format!(
                "has the type {:?}; expected F32, F16 or BF16, so use a checkpoint that is not quantised",
                stored.dtype
            ),
            Some(stored) if !stored.has_shape(shape) => format!(
                "has the shape {:?}, but config.json implies {shape:?}; check that it belongs to these weights",
                stored.shape
            ),
            Some(stored) => return Ok(stored),
        };
        Err(Error::Checkpoint(format!("the base model's tensor `{name}` {problem}")))
    }
}

/// Splits the tensor in which DINOv2 stores the two input layers of a SwiGLU MLP. Other tensors stay whole.
fn split_swiglu(name: String, mut stored: StoredTensor) -> Vec<(String, StoredTensor)> {
    const FUSED: &str = ".mlp.weights_in.";
    let is_fused = name.contains(FUSED) && stored.shape.first().is_some_and(|rows| rows % 2 == 0);
    let Some(format) = stored.format().filter(|_| is_fused) else { return vec![(name, stored)] };
    stored.shape[0] /= 2;
    let offset = stored.offset + (stored.shape.iter().product::<usize>() * format.size()) as u64;
    let up = StoredTensor { offset, ..stored.clone() };
    vec![(name.replace(FUSED, ".mlp.gate_proj."), stored), (name.replace(FUSED, ".mlp.up_proj."), up)]
}

/// Returns a file's validated header and the offset of its data.
fn read_header(path: &Path) -> Result<(Metadata, u64)> {
    let failed = Error::reading(path);
    let mut file = File::open(path).map_err(&failed)?;
    let length = file.metadata().map_err(&failed)?.len();
    let mut prefix = [0; 8];
    if length >= 8 {
        file.read_exact(&mut prefix).map_err(&failed)?;
    }
    if &prefix == b"version " {
        let path = path.display();
        return Err(Error::Checkpoint(format!(
            "{path} is a Git LFS pointer; run `git lfs pull` in its folder"
        )));
    }
    let header_bytes = u64::from_le_bytes(prefix);
    if header_bytes > MAX_HEADER_BYTES || header_bytes + 8 > length {
        return Err(damaged(path, &"it does not start with a complete safetensors header"));
    }
    let mut header = vec![0; header_bytes as usize];
    file.read_exact(&mut header).map_err(&failed)?;
    let header: Metadata = serde_json::from_slice(&header).map_err(|error| damaged(path, &error))?;
    let expected = (header.data_len() as u64).saturating_add(header_bytes + 8);
    if length != expected {
        return Err(damaged(path, &format!("it has {length} bytes, but its header describes {expected}")));
    }
    Ok((header, header_bytes + 8))
}
