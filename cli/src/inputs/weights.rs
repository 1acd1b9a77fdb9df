//! Reads initial weights from a safetensors file. Files from `starling.torch.save` and `run export` record in
//! their metadata which tensors are trained. In other files, every `F32` tensor is trained, apart from
//! the statistics of PyTorch's BatchNorm.

use causes::{CommandError, FailureCode};
use platform::fs::FileExt;
use proto::model::{ConstantTensor, FileParts, InitialModelData, Tensors, element_bytes};
use serde::{Deserialize, de::DeserializeOwned};
use spec::{pretrained::BASE_RECORD, schema::Schema};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::Path,
};

/// The safetensors format's limit on the header size, in bytes.
const HEADER_MAX: u64 = 100_000_000;

/// Size in bytes above which a file's header is validated before the file is read.
const LARGE: u64 = 64 << 20;

/// A tensor's type, shape and position in the file.
#[derive(Debug, Clone, Deserialize)]
struct TensorEntry {
    dtype: String,
    shape: Vec<usize>,
    data_offsets: (u64, u64),
}

/// A parsed header: the tensors in file order and the metadata.
struct SafetensorsHeader {
    entries: Vec<(String, TensorEntry)>,
    metadata: BTreeMap<String, String>,
    /// Byte offset of the first tensor in the file.
    data: u64,
}

/// A run's initial weights, with the schema of their training data.
#[derive(Debug)]
pub(crate) struct InitialWeightsFile {
    /// The weights.
    pub(crate) model: InitialModelData,
    /// The schema of the model's inputs, if the file contains one.
    pub(crate) schema: Option<Schema>,
}

/// Reads a model's initial weights.
pub(crate) fn read(path: &Path) -> Result<InitialWeightsFile, CommandError> {
    let file = File::open(path).map_err(|error| {
        CommandError::new(FailureCode::NotFound, format!("cannot read {}: {error}", path.display()))
    })?;
    let given = |content: SafetensorsHeader| {
        super::scoring::warn_about_untrained(content.metadata.get(proto::model_file::UNTRAINED));
        let schema = content.metadata.get("schema").map(|text| Schema::from_json(text)).transpose();
        let schema = schema.map_err(|error| error.to_string())?;
        Ok(InitialWeightsFile { model: model(&file, &content)?, schema })
    };
    content(&file)
        .and_then(given)
        .map_err(|why| CommandError::new(FailureCode::Data, format!("{}: {why}", path.display())))
}

/// Reads a whole model file into memory. A large file is rejected first if it is not a valid model.
pub(crate) fn read_model_bytes(path: &Path) -> Result<Vec<u8>, CommandError> {
    let shown = path.display();
    if path.is_dir() {
        let text = format!("{shown} is a folder; give the model's .safetensors or .json file");
        return Err(CommandError::new(FailureCode::NotFound, text));
    }
    let unread =
        |error: std::io::Error| CommandError::new(FailureCode::NotFound, format!("{shown}: {error}"));
    let file = File::open(path).map_err(unread)?;
    let size = file.metadata().map_err(unread)?.len();
    if size > LARGE {
        let damaged = |why: String| CommandError::new(FailureCode::Data, format!("{shown}: {why}"));
        let SafetensorsHeader { entries, data, .. } = content(&file).map_err(damaged)?;
        let end = entries.last().map_or(0, |(_, entry)| entry.data_offsets.1).saturating_add(data);
        if end < size {
            return Err(damaged(format!("its tensors end at byte {end} of {size}")));
        }
    }
    std::fs::read(path).map_err(unread)
}

fn content(file: &File) -> Result<SafetensorsHeader, String> {
    let mut length = [0; 8];
    let none = "it is not a safetensors file";
    file.read_exact_at(&mut length, 0).map_err(|error| format!("{none}: {error}"))?;
    let length = u64::from_le_bytes(length);
    if length > HEADER_MAX {
        return Err(format!("{none}: its header would have {length} bytes"));
    }
    let mut text = vec![0; length as usize];
    file.read_exact_at(&mut text, 8).map_err(|error| format!("{none}: {error}"))?;
    let mut header: BTreeMap<String, serde_json::Value> =
        serde_json::from_slice(&text).map_err(|error| format!("{none}: {error}"))?;
    let metadata = header.remove("__metadata__").map(serde_json::from_value).transpose();
    let entry = |(name, entry)| {
        let entry = serde_json::from_value::<TensorEntry>(entry);
        entry.map(|entry| (name, entry)).map_err(|error| format!("{none}: {error}"))
    };
    let mut entries: Vec<(String, TensorEntry)> = header.into_iter().map(entry).collect::<Result<_, _>>()?;
    entries.sort_by_key(|(_, entry)| entry.data_offsets);
    let metadata = metadata.map_err(|error| format!("{none}: {error}"))?.unwrap_or_default();
    let end = entries.last().map_or(0, |(_, entry)| entry.data_offsets.1);
    let there = file.metadata().map_err(|error| error.to_string())?.len().saturating_sub(8 + length);
    if end > there {
        return Err(format!("it is cut off after {there} of {end} bytes"));
    }
    Ok(SafetensorsHeader { entries, metadata, data: 8 + length })
}

impl SafetensorsHeader {
    /// Parses a JSON list or map from the metadata, or returns an empty one if the key is absent.
    fn metadata_value<T: DeserializeOwned + Default>(&self, key: &str) -> Result<T, String> {
        let text = self.metadata.get(key).map(|text| serde_json::from_str(text));
        text.transpose().map(Option::unwrap_or_default).map_err(|error| format!("metadata `{key}`: {error}"))
    }

    /// Reads a tensor into `bytes`, which must have the tensor's length.
    fn fill(&self, file: &File, entry: &TensorEntry, bytes: &mut [u8]) -> Result<(), String> {
        let (from, to) = entry.data_offsets;
        if to.checked_sub(from) != Some(bytes.len() as u64) {
            return Err(format!("its bytes {from} to {to} do not match the shape {:?}", entry.shape));
        }
        file.read_exact_at(bytes, self.data + from).map_err(|error| error.to_string())
    }
}

fn model(file: &File, content: &SafetensorsHeader) -> Result<InitialModelData, String> {
    let (mut buffers, constants): (BTreeSet<String>, BTreeSet<String>) =
        (content.metadata_value("buffers")?, content.metadata_value("constants")?);
    if !content.metadata.contains_key("buffers") {
        let layers = content.entries.iter().filter_map(|(name, _)| name.strip_suffix("num_batches_tracked"));
        buffers.extend(
            layers.flat_map(|layer| ["running_mean", "running_var"].map(|name| format!("{layer}{name}"))),
        );
    }
    let tied: BTreeMap<String, String> = content.metadata_value("tied")?;
    let mut model = InitialModelData::default();
    let mut kept = Vec::new();
    for (name, entry) in &content.entries {
        let failed = |why: String| format!("tensor `{name}`: {why}");
        let is_number = entry.dtype.starts_with('F') || entry.dtype == "BF16";
        if constants.contains(name) || !is_number {
            kept.push((name, entry));
            continue;
        }
        if entry.dtype != "F32" {
            return Err(failed(format!(
                "it is {}, expected F32; `starling.torch.save(model, file)` writes F32 tensors",
                entry.dtype
            )));
        }
        let (tensors, values): (&mut Tensors, &mut Vec<f32>) = if buffers.contains(name) {
            (&mut model.parts.buffers, &mut model.buffers)
        } else {
            (&mut model.parts.tensors, &mut model.weights)
        };
        let from = values.len();
        let bytes = entry.data_offsets.1.saturating_sub(entry.data_offsets.0);
        values.resize(from + (bytes / 4) as usize, 0.0);
        content.fill(file, entry, bytemuck::cast_slice_mut(&mut values[from..])).map_err(failed)?;
        tensors.push((name.clone(), entry.shape.clone()));
    }
    if model.parts.tensors.is_empty() {
        return Err("it has no trainable tensors".to_owned());
    }
    model.parts.frozen = content.metadata_value("frozen")?;
    let base =
        content.metadata.get(proto::model_file::BASE).filter(|_| content.metadata.contains_key("network"));
    model.parts.frozen.extend(base.map(|record| (BASE_RECORD.to_owned(), record.clone())));
    model.parts.file = FileParts { constants: Vec::new(), tied: tied.into_iter().collect() };
    read_constants(file, content, kept, &mut model)?;
    Ok(model)
}

/// Reads the constants, widest element type first, so that they stay aligned when exported.
fn read_constants(
    file: &File,
    content: &SafetensorsHeader,
    mut kept: Vec<(&String, &TensorEntry)>,
    model: &mut InitialModelData,
) -> Result<(), String> {
    kept.sort_by_key(|(_, entry)| std::cmp::Reverse(element_bytes(&entry.dtype)));
    let mut bytes = Vec::new();
    for (name, entry) in kept {
        let failed = |why: String| format!("tensor `{name}`: {why}");
        let constant =
            ConstantTensor { name: name.clone(), shape: entry.shape.clone(), element: entry.dtype.clone() };
        let from = bytes.len();
        bytes.resize(from + constant.bytes().map_err(|error| error.to_string())?, 0);
        content.fill(file, entry, &mut bytes[from..]).map_err(failed)?;
        model.parts.file.constants.push(constant);
    }
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    model.constants = bytemuck::pod_collect_to_vec(&bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use safetensors::{Dtype, tensor::TensorView};

    fn written(metadata: &[(&str, &str)], tensors: &[(&str, Dtype, &[u8])]) -> tempfile::NamedTempFile {
        let views = tensors.iter().map(|(name, dtype, bytes)| {
            let shape = vec![bytes.len() * 8 / dtype.bitsize()];
            ((*name).to_owned(), TensorView::new(*dtype, shape, bytes).unwrap())
        });
        let metadata = metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        safetensors::serialize_to_file(views, Some(metadata), file.path()).unwrap();
        file
    }

    #[test]
    fn a_large_non_model_file_is_refused_before_it_is_read() {
        let file = written(&[], &[("fc", Dtype::F32, &[0; 4])]);
        assert_eq!(read_model_bytes(file.path()).unwrap(), std::fs::read(file.path()).unwrap());
        let content = File::options().write(true).open(file.path()).unwrap();
        content.set_len(1 << 40).unwrap();
        let refusal = read_model_bytes(file.path()).unwrap_err().message;
        assert!(refusal.ends_with("of 1099511627776"), "{refusal}");
        content.write_all_at(&[b'#'; 8], 0).unwrap();
        let refusal = read_model_bytes(file.path()).unwrap_err().message;
        assert!(refusal.contains("it is not a safetensors file"), "{refusal}");
    }

    #[test]
    fn metadata_identifies_the_trained_tensors() {
        let (one, two) = (1.0_f32.to_le_bytes(), 2.0_f32.to_le_bytes());
        let metadata = [
            ("buffers", "[\"bn.mean\"]"),
            ("constants", "[\"bn.count\",\"scale\"]"),
            ("frozen", "[[\"base\",\"0a\"]]"),
            ("tied", "{\"head\":\"fc\"}"),
        ];
        let tensors = [
            ("fc", Dtype::F32, &one[..]),
            ("bn.mean", Dtype::F32, &two),
            ("bn.count", Dtype::I64, &[7, 0, 0, 0, 0, 0, 0, 0]),
            ("scale", Dtype::F16, &[1, 2]),
        ];
        let model = read(written(&metadata, &tensors).path()).unwrap().model;
        assert_eq!((model.weights, model.buffers), (vec![1.0], vec![2.0]));
        assert_eq!(model.parts.tensors, [("fc".to_owned(), vec![1])]);
        assert_eq!(model.parts.frozen, [("base".to_owned(), "0a".to_owned())]);
        assert_eq!(model.parts.file.tied, [("head".to_owned(), "fc".to_owned())]);
        let names: Vec<&str> = model.parts.file.constants.iter().map(|one| one.name.as_str()).collect();
        assert_eq!((names, model.constants.len()), (vec!["bn.count", "scale"], 3));
        let plain = read(written(&[], &tensors[..3]).path()).unwrap().model;
        assert_eq!(plain.parts.tensors.len(), 2, "without metadata every tensor of F32 is trained");
    }

    #[test]
    fn an_invalid_initial_weights_file_is_rejected_with_the_reason() {
        let half = written(&[], &[("fc", Dtype::F16, &[1, 2])]);
        assert!(read(half.path()).unwrap_err().message.contains("`fc`: it is F16, expected F32"));
        let whole = written(&[], &[("fc", Dtype::F32, &[0; 8])]);
        let bytes = std::fs::read(whole.path()).unwrap();
        for (content, want) in
            [(&bytes[..bytes.len() - 4], "4 of 8 bytes"), (b"no model", "not a safetensors file")]
        {
            std::fs::write(whole.path(), content).unwrap();
            let failure = read(whole.path()).unwrap_err();
            assert!(failure.code == FailureCode::Data && failure.message.contains(want), "{failure}");
        }
        assert_eq!(read(Path::new("none")).unwrap_err().code, FailureCode::NotFound);
    }
}
