//! The request that `starling` passes to `starling-pretrained`, as JSON in its only argument.
//!
//! This module is for Starling's own binaries, and can change in any release.

use super::{BaseModelSources, EvaluatedRows, FineTuning, GenerateRequest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::PathBuf;

/// Environment variable that names a file which receives the message of a failure instead of standard error.
pub const FAILURE_FILE: &str = "STARLING_PRETRAINED_FAILURE_FILE";

/// Work for `starling-pretrained`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// What to do.
    pub action: Action,
    /// Where base models may come from.
    pub sources: BaseModelSources,
    /// `auto`, `cpu`, `cuda` or `cuda:N`.
    pub device: String,
    /// Number of threads. 0 uses one per core. For [`Action::Serve`], the socket's `open` request decides.
    pub threads: usize,
    /// Precision of matrix products on a GPU.
    #[serde(default)]
    pub precision: ComputePrecision,
}

/// A worker's `precision`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ComputePrecision {
    /// Full 32-bit precision.
    #[default]
    F32,
    /// TensorFloat-32.
    Tf32,
    /// Operands in bfloat16.
    Bf16,
}

/// The operations of `starling-pretrained`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Action {
    /// Answers a worker or a simulation on the model socket, which is standard input.
    Serve {
        /// The data set, as a serialised `data::DataSource`.
        data: Value,
        /// Whether the worker adds differential privacy noise. No single record may then affect whether the data
        /// loads, the number or order of records, or the held-out split.
        private: bool,
        /// Memory limit in bytes. A model that needs more is refused before its weights are read.
        memory: u64,
    },
    /// Classifies or answers the records in `data`, like `starling predict`.
    Predict {
        /// The trained model's file.
        model: PathBuf,
        /// The inputs.
        data: PathBuf,
        /// The `--read` options, as serialised `data::TableOptions`.
        read: Value,
        /// Output file, which is replaced. `None` is standard output.
        out: Option<PathBuf>,
        /// Whether to write JSON lines.
        json: bool,
        /// How a language model generates its answers.
        #[serde(default)]
        generation: GenerationOptions,
    },
    /// Prints a model's metrics on `data`, like `starling evaluate`.
    Evaluate {
        /// The trained model's file.
        model: PathBuf,
        /// The labelled examples.
        data: PathBuf,
        /// The `--read` options, as serialised `data::TableOptions`.
        read: Value,
        /// The examples to use.
        rows: EvaluatedRows,
        /// Whether to evaluate the model as it was before the first round, for comparison.
        untuned: bool,
        /// File for the confusion matrix as SVG, which is replaced.
        plot: Option<PathBuf>,
        /// Whether to print JSON.
        json: bool,
    },
    /// Samples text from a language model.
    Generate(GenerateRequest),
    /// Converts a trained model for another program. Prints nothing on standard output.
    Export {
        /// The trained model's file.
        model: PathBuf,
        /// The folder or GGUF file to write. A missing folder is created, and existing files are replaced.
        out: PathBuf,
        /// What to write.
        #[serde(default)]
        format: ExportFormat,
        /// The type of merged weights: `f32`, `f16`, `bf16`, or for GGUF also `q8_0`.
        #[serde(default)]
        dtype: Option<String>,
    },
    /// Converts an adapter into the initial weights of a run. Prints nothing on standard output.
    Import {
        /// A PEFT folder, its weight file, or a Starling model file.
        adapter: PathBuf,
        /// The run's `[model]` section.
        settings: FineTuning,
        /// The seed with which the run opens its model.
        seed: u64,
        /// The model file to write.
        out: PathBuf,
    },
    /// Prints records as a run would train on them, like `starling preview`.
    Preview(PreviewRequest),
}

/// The output of [`Action::Export`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExportFormat {
    /// A PEFT adapter folder.
    #[default]
    Peft,
    /// A transformers checkpoint with the adapters merged into the base.
    Merged,
    /// Merged weights in one file for llama.cpp.
    Gguf,
}

/// The flags of `starling predict` for a language model. A classifier refuses them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenerationOptions {
    /// Maximum number of new tokens in an answer. Default: 128.
    pub max_tokens: Option<usize>,
    /// Softmax temperature. Default: 0, which always takes the most likely token.
    pub temperature: Option<f64>,
    /// Seed of the sampling. Default: 0.
    pub seed: Option<u64>,
}

/// The arguments of `starling preview`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewRequest {
    /// The run's `[model]` section.
    pub settings: FineTuning,
    /// The data set, as a serialised `data::DataSource`.
    pub data: Value,
    /// Whether to read the data as a private run does.
    pub private: bool,
    /// Number of records to show.
    pub records: usize,
    /// Whether to highlight with terminal colours.
    pub color: bool,
    /// Whether to print JSON.
    pub json: bool,
}

/// The natural clients of a data set, in the response to the socket request `keys`. Only a simulation reads them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NaturalClients {
    /// The name of each client.
    pub names: Vec<String>,
    /// The client of each training example, as an index into `names`.
    pub train: Vec<u32>,
    /// The client of each held-out example, unless none of them belongs to a client with training examples.
    pub held_out: Option<Vec<u32>>,
}

/// The response to the socket request `record_counts`, about the training split.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordCounts {
    /// Records that are trained on.
    pub used: u64,
    /// Records that were left out.
    pub dropped: u64,
    /// Records among `used` that were longer than the token limit.
    pub truncated: u64,
}
