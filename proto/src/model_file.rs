//! Lays out a model's safetensors file, for operators, sites and peers alike. The safetensors crate is not
//! used, because it takes metadata as a hash map and would give equal models different bytes.
//!
//! To keep every tensor aligned, 8-byte constants come first, then weights and buffers, then narrower
//! constants.

use crate::{
    digest::Digest,
    model::{ConstantTensor, FileParts, ModelError, ModelParts, Tensors, element_bytes},
    v1::{self, ExportHeader},
};
use algorithms::personal::PersonalLayers;
use serde_json::json;
use spec::{
    RunSpec,
    pretrained::{is_base_record, without_base_record},
};
use std::{borrow::Cow, collections::BTreeMap};

/// Metadata key: a JSON list of the personal tensors that still have their initial values.
pub const UNTRAINED: &str = "untrained";
/// Metadata key: the worker whose personalised model the file holds.
pub const PERSONALISED_FOR: &str = "personalised_for";
/// Metadata key: the run file as JSON. A site's file includes it, because the site owner has no other copy.
pub const RUN_FILE: &str = "run_file";
/// Metadata key: a JSON object with the `commit` of a pretrained model's base.
pub const BASE: &str = "base";

/// Number of tensor names that a message lists.
const NAMES_SHOWN: usize = 6;

/// The values of a model file.
#[derive(Debug, Clone, Copy, Default)]
pub struct ModelValues<'a> {
    /// The trainable tensors.
    pub weights: &'a [f32],
    /// The buffers. Empty if the header refers to none.
    pub buffers: &'a [f32],
    /// The bytes of the constants, padded to a multiple of four.
    pub constants: &'a [f32],
}

/// Describes the shared model of a run. The caller adds the round and the references to its vectors.
pub fn describe(run: &str, spec: &RunSpec, tensors: &Tensors, file: FileParts) -> ExportHeader {
    let parts = spec.external().map(|model| ModelParts {
        tensors: Vec::new(),
        buffers: model.buffers.clone(),
        frozen: model.frozen.clone(),
        file,
    });
    let patterns = spec.personal.iter().flat_map(|personal| &personal.tensors);
    let is_personal = |name: &String| {
        let tensor = [(name.clone(), 1)];
        patterns.clone().any(|pattern| PersonalLayers::new(std::slice::from_ref(pattern), &tensor).is_ok())
    };
    let names =
        tensors.iter().chain(parts.iter().flat_map(|parts| &parts.buffers)).map(|(name, _)| name.clone());
    let mut notes = spec.model_metadata();
    ExportHeader {
        run: run.to_owned(),
        name: spec.name.clone(),
        tensors: v1::ModelParts::from(&ModelParts { tensors: tensors.clone(), ..ModelParts::default() })
            .tensors,
        untrained: names.filter(is_personal).collect(),
        parts: parts.as_ref().map(Into::into),
        schema: notes.remove("schema").unwrap_or_default(),
        network: notes.remove("network").unwrap_or_default(),
        sequence: notes.remove("sequence").unwrap_or_default(),
        ..ExportHeader::default()
    }
}

/// Returns the metadata that describes a model's frozen parts.
pub fn frozen_metadata(frozen: &[(String, String)]) -> impl Iterator<Item = (&str, String)> {
    let base = frozen.iter().find(|entry| is_base_record(entry)).map(|(_, record)| (BASE, record.clone()));
    base.into_iter().chain([("frozen", json!(without_base_record(frozen)).to_string())])
}

/// Returns the warning for a model whose personal tensors `names` are untrained, or `None` if there are none.
pub fn untrained_warning(names: &[String]) -> Option<String> {
    let shown: Vec<String> =
        names.iter().take(NAMES_SHOWN).map(|name| format!("`{}`", name.escape_debug())).collect();
    let more = match names.len() - shown.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!names.is_empty()).then(|| {
        format!(
            "the personal tensors {}{more} are untrained in this file, because each site trains its own \
             (`[personalisation]`); a site owner gets the personalised model with `starling worker export`",
            shown.join(", ")
        )
    })
}

/// Returns the parts of a model's file, in order. `digest` identifies the weights, and `notes` is added to the
/// metadata.
///
/// # Errors
/// Fails if a name occurs twice, or if the values do not match the header.
pub fn encode<'a>(
    header: &ExportHeader,
    digest: Digest,
    values: ModelValues<'a>,
    notes: &[(&str, String)],
) -> Result<[Cow<'a, [u8]>; 5], ModelError> {
    let ModelValues { weights, buffers, constants: constant_values } = values;
    let [weight_count, buffer_count, _] = parts(header).vector_lengths()?;
    for (got, expected) in [(weights.len(), weight_count), (buffers.len(), buffer_count)] {
        if got != expected {
            return Err(ModelError::Length { got: got as u64, expected: expected as u64 });
        }
    }
    let [wide, narrow] = constants(header, constant_values)?;
    let bytes = |values: &'a [f32]| Cow::Borrowed(bytemuck::cast_slice::<f32, u8>(values));
    Ok([head(header, digest, notes)?.into(), wide.into(), bytes(weights), bytes(buffers), narrow.into()])
}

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
    let mut others = header.parts.as_ref().map_or_default(ModelParts::from);
    if header.buffers.is_none() {
        // If every buffer is personal, the shared model has no values for them.
        others.buffers.clear();
    }
    ModelParts { tensors: tensors.collect(), ..others }
}

/// Splits the constants into those before the weights and those after the buffers.
fn split(constants: &[ConstantTensor]) -> (&[ConstantTensor], &[ConstantTensor]) {
    let is_wide = |constant: &ConstantTensor| element_bytes(&constant.element) == Some(8);
    constants.split_at(constants.iter().take_while(|constant| is_wide(constant)).count())
}

/// Returns the file header: the length of the JSON, followed by the JSON.
///
/// # Errors
/// Fails if a name occurs twice, or a tensor is invalid.
pub fn head(header: &ExportHeader, digest: Digest, notes: &[(&str, String)]) -> Result<Vec<u8>, ModelError> {
    let parts = parts(header);
    let mut metadata = BTreeMap::from([
        ("format", "pt".to_owned()),
        ("run", header.run.clone()),
        ("name", header.name.clone()),
        ("digest", digest.to_string()),
    ]);
    metadata.extend(notes.iter().cloned());
    if !header.untrained.is_empty() {
        metadata.insert(UNTRAINED, json!(header.untrained).to_string());
    }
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
        metadata.extend(frozen_metadata(&parts.frozen));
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
fn constants<'a>(header: &ExportHeader, values: &'a [f32]) -> Result<[&'a [u8]; 2], ModelError> {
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

/// Returns the schema in a model file, if it has a readable one. This reads only the header.
pub fn stored_schema(file: &std::path::Path) -> Option<spec::schema::Schema> {
    spec::schema::Schema::from_json(&schema_entry(file)?).ok()
}

/// Returns the filters and derived variables that a model file stores with its schema.
pub fn stored_cohort(file: &std::path::Path) -> Option<spec::Cohort> {
    spec::Cohort::from_model(&schema_entry(file)?).ok()
}

/// Returns the rule for held-out rows that the model in a file was trained with.
pub fn stored_split(file: &std::path::Path) -> spec::held_out::HeldOutRule {
    let split = schema_entry(file).and_then(|schema| spec::held_out::ContentSplit::from_model(&schema));
    spec::held_out::rule_of_file(split.as_ref())
}

/// Encodes a model's header as a protobuf message.
pub fn encode_header(header: &crate::v1::ExportHeader) -> Vec<u8> {
    prost::Message::encode_to_vec(header)
}

/// Decodes the result of [`encode_header`].
pub fn decode_header(bytes: &[u8]) -> Option<crate::v1::ExportHeader> {
    prost::Message::decode(bytes).ok()
}

fn schema_entry(file: &std::path::Path) -> Option<String> {
    use std::io::Read;
    let (mut file, mut length) = (std::fs::File::open(file).ok()?, [0; 8]);
    file.read_exact(&mut length).ok()?;
    let header = std::io::BufReader::new(file.take(u64::from_le_bytes(length)));
    let header: serde_json::Value = serde_json::from_reader(header).ok()?;
    header["__metadata__"]["schema"].as_str().map(str::to_owned)
}
