//! Reads the file of any model that predicts from a table: a built-in network, a regression or trees.

use crate::model_cohort;
use analyses::Predictor;
use causes::CommandError;
use data::DataInfo;
use engine::{Model, load_safetensors, read_safetensors_metadata};
use serde_json::{Value, json};
use spec::{
    Cohort, ModelSpec,
    schema::{Schema, SchemaContent, TableSchema, is_same_name, spellings::Spellings},
};
use std::collections::BTreeMap;

/// The keys of a model file that describe its format or hold its coefficients. All others are metadata.
const CONTENT_KEYS: [&str; 8] =
    ["format", "version", "intercept", "inputs", "predictor", "transformed_outcome", "reference", "starling"];

/// A model with the description of its columns.
#[derive(Debug)]
pub struct TableModel {
    /// The inputs and the target.
    pub schema: TableSchema,
    /// The classes as the data spell them. A model of a number has none.
    pub classes: Vec<String>,
    /// The derived variables that the inputs need.
    pub cohort: Cohort,
    /// The file's other keys.
    pub metadata: BTreeMap<String, String>,
    pub(crate) parameters: Parameters,
}

#[derive(Debug)]
pub(crate) enum Parameters {
    /// Fully connected layers, with a ReLU between them.
    Network(Vec<DenseLayer>),
    Analysis(Box<Predictor>),
}

#[derive(Debug, Default)]
pub(crate) struct DenseLayer {
    /// One row for each output.
    pub(crate) weights: Vec<f32>,
    pub(crate) bias: Vec<f32>,
}

/// Fails for a file that is neither safetensors nor JSON. ONNX is an export that no command reads.
pub fn refuse_other_formats(bytes: &[u8]) -> Result<(), CommandError> {
    let problem = if read_safetensors_metadata(bytes).is_ok() {
        return Ok(());
    } else if proto::onnx::ModelProto::is_model(bytes) {
        "it is an ONNX file; run it with ONNX Runtime, or use the model's .safetensors or .json file"
    } else if Predictor::is_json(bytes) || bytes.get(size_of::<u64>()) == Some(&b'{') {
        // The parser reports a damaged file. A safetensors header follows its length.
        return Ok(());
    } else {
        "it is not a model file; give the .safetensors or .json file that `run export` or `simulate` wrote"
    };
    Err(CommandError::data(problem))
}

impl TableModel {
    /// Parses a model file. The error says what kind of model it is otherwise.
    pub fn parse(bytes: &[u8]) -> Result<Self, CommandError> {
        refuse_other_formats(bytes)?;
        let mut model = if Predictor::is_json(bytes) {
            Self::from_json(&String::from_utf8_lossy(bytes)).map_err(CommandError::data)?
        } else {
            Self::from_safetensors(bytes).map_err(CommandError::data)?
        };
        let inputs: Vec<&str> = model.schema.columns.iter().map(|column| column.name.as_str()).collect();
        let cohort = model_cohort::stored(bytes).map_err(CommandError::data)?;
        model.cohort = cohort.without_filters().restricted_to(&inputs).map_err(CommandError::data)?;
        Ok(model)
    }

    fn from_json(text: &str) -> Result<Self, String> {
        let predictor = Predictor::from_json(text).map_err(|error| error.to_string())?;
        let schema = crate::analysis_model::schema(&predictor);
        let file: Value =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
        let entries = file.pointer("/learner/attributes").unwrap_or(&file).as_object().into_iter().flatten();
        let as_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut metadata = without_content(entries.map(|(key, value)| (key.clone(), as_text(value))));
        metadata.entry("schema".to_owned()).or_insert_with(|| Schema::from(schema.clone()).to_json());
        Ok(Self {
            classes: Spellings::from_model(text).apply(&schema.label.name, schema.classes()),
            schema,
            cohort: Cohort::default(),
            metadata,
            parameters: Parameters::Analysis(Box::new(predictor)),
        })
    }

    fn from_safetensors(bytes: &[u8]) -> Result<Self, String> {
        let metadata = read_safetensors_metadata(bytes).map_err(|error| error.to_string())?;
        let other = |what: &str, advice: &str| {
            format!("it is {what}, but only built-in models of tables are supported; {advice}")
        };
        if crate::network::is_pretrained_file(bytes) {
            return Err(other("a pretrained model", "convert it with `starling adapter`"));
        }
        let in_torch = "load it in PyTorch with `starling.torch.load`";
        let network = metadata.get("network").map(|text| serde_json::from_str::<ModelSpec>(text)).transpose();
        let network = network
            .map_err(|error| error.to_string())?
            .filter(|network| !matches!(network, ModelSpec::External(_)));
        let network = network.ok_or_else(|| other("a custom model", in_torch))?;
        let stored =
            metadata.get("schema").ok_or_else(|| other("a model without named columns", in_torch))?;
        let stored = Schema::from_json(stored).map_err(|error| error.to_string())?;
        let schema = match stored.content() {
            SchemaContent::Table(table) => table.clone(),
            SchemaContent::Images(_) => return Err(other("a model of images", in_torch)),
            SchemaContent::Text(_) => return Err(other("a model of text", in_torch)),
        };
        if !matches!(network, ModelSpec::Linear {} | ModelSpec::Mlp { .. }) {
            let kind = json!(network)["kind"].as_str().unwrap_or_default().to_owned();
            return Err(format!(
                "its kind is `{kind}`, but only `linear` and `mlp` are supported; use `starling predict`"
            ));
        }
        let model =
            Model::new(&network, &DataInfo::from_schema(&stored)).map_err(|error| error.to_string())?;
        let values = load_safetensors(&model, bytes).map_err(|error| error.to_string())?;
        Ok(Self {
            classes: stored.spellings().apply(&schema.label.name, schema.classes()),
            schema,
            cohort: Cohort::default(),
            metadata: without_content(metadata.into_iter()),
            parameters: Parameters::Network(dense_layers(&model, &values)),
        })
    }

    /// Returns whether an input is computed from other columns.
    pub fn is_derived(&self, input: &str) -> bool {
        self.cohort.derived().keys().any(|name| is_same_name(name, input))
    }

    /// Returns the columns that a new table needs.
    pub fn required_columns(&self) -> Vec<String> {
        let inputs = self.schema.columns.iter().map(|column| column.name.clone());
        let mut names: Vec<String> = inputs.filter(|name| !self.is_derived(name)).collect();
        for source in self.cohort.inputs() {
            if !names.iter().any(|name| is_same_name(name, &source)) {
                names.push(source);
            }
        }
        names
    }
}

/// Returns the layers in order of application. The model sorts its tensors by name, which puts `fc10` before `fc2`.
fn dense_layers(model: &Model, mut values: &[f32]) -> Vec<DenseLayer> {
    let mut layers = BTreeMap::<_, DenseLayer>::new();
    for (name, length) in model.named_lengths() {
        let (layer, part) = name.rsplit_once('.').unwrap_or_default();
        let layer = layers.entry((layer.len(), layer.to_owned())).or_default();
        let tensor = if part == "bias" { &mut layer.bias } else { &mut layer.weights };
        *tensor = values.split_off(..length).unwrap_or_default().to_vec();
    }
    layers.into_values().collect()
}

fn without_content(entries: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    entries.filter(|(key, _)| !CONTENT_KEYS.contains(&key.as_str())).collect()
}
