//! Loads, partitions and batches local data. The data never leaves this process.
//!
//! A `DataSource` is one data entry in a configuration file. It loads a `Split` as a `Dataset`, which produces
//! `Batch`es. `partition` distributes a data set among the clients of a simulation.

pub mod formats;
pub mod raw;

mod alphabet;
mod augment;
mod blank;
mod database;
mod dataset;
pub mod detect;
mod digits;
mod disclosure;
mod error;
pub mod folder;
mod footprint;
mod foreign_formats;
mod gzip;
pub mod image_decoding;
mod images;
mod inference;
mod inventory;
mod leaf;
mod noise;
pub mod notes;
mod parquet_file;
mod partition;
pub mod people;
mod random;
mod size_limits;
mod source;
pub mod table;
mod text;
mod tolerant;

use spec::DataSpec;
use spec::schema::{ImageSchema, Schema, SchemaContent};

pub use database::{DatabaseSource, QueryError};
pub use dataset::{ClientKeys, Dataset, Normalisation};
pub use detect::{detect, detect_plain};
pub use disclosure::{DataDescription, DescriptionHistory, RowFingerprint, describe_site};
pub use error::DataError;
pub use footprint::MemoryFootprint;
pub use inference::{InferenceData, InferenceImages, InferenceLines};
pub use inventory::{FileInventory, SourceFingerprint};
pub use noise::FeatureNoise;
pub use partition::{
    ClientPartition, named_clients, partition, partition_file_digest, partition_held_out,
    partition_with_names, sample_matching_labels,
};
pub use people::{bound_contributions, group_by_person, several_clients_warning};
pub use random::{Rng, epoch_order, stream};
pub use source::{DataSource, FolderKey, TextKey, TrainTestSplit};
pub use table::{
    AnalysisTables, CohortRows, SelectedData, SurveyCells, TableColumns, header_problems, uses_built_in_site,
    with_cohort,
};
pub use table::{
    ColumnType, DateOrder, InferenceTable, ParsedTable, PredictionCell, PredictionTarget, RawTable,
    TableDescriptions, TableOptions, TableReadError, TableSource, TypedTable, escape_formula,
    holds_json_records, unescape_formula,
};
pub use table::{
    TableProblem, check_declared_variables, csv_header_digest, declared_schema, with_declared_types,
};

/// The storage types behind a data set, for backends that keep a copy in GPU memory.
pub mod resident {
    pub use crate::augment::{Augmentation, ImageShape, ImageTransform, normalisation_tables};
    pub use crate::dataset::{DatasetParts, InputStore, KeyColumn, Tokens};
}

/// The training or test part of a data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split {
    /// Training examples.
    Train,
    /// Held-out examples.
    Test,
}

/// The metadata that a model needs about a data set: the shape of one input and the number of classes.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum DataInfo {
    /// `channels × height × width` images with one label each.
    Images {
        /// Number of colour channels.
        channels: usize,
        /// Height in pixels.
        height: usize,
        /// Width in pixels.
        width: usize,
        /// Number of classes.
        classes: usize,
    },
    /// Feature vectors with one label each.
    Features {
        /// Number of features.
        dimension: usize,
        /// Number of classes.
        classes: usize,
    },
    /// Feature vectors with one regression target each.
    Quantity {
        /// Number of features.
        dimension: usize,
    },
    /// Character sequences; the target at each position is the next character.
    Text {
        /// Size of the alphabet.
        vocabulary: usize,
        /// Number of characters in a sequence.
        sequence: usize,
    },
}

impl DataInfo {
    /// Derives the input shape and number of classes from a schema. A schema has no sequence length, so text
    /// gets the default one.
    pub fn from_schema(schema: &Schema) -> Self {
        let classes = schema.classes().len();
        match schema.content() {
            SchemaContent::Table(table) if table.quantity().is_some() => {
                Self::Quantity { dimension: table.dimension() }
            }
            SchemaContent::Table(table) => Self::Features { dimension: table.dimension(), classes },
            SchemaContent::Images(images) => {
                let ImageSchema { channels, height, width, .. } = *images;
                Self::Images { channels, height, width, classes }
            }
            SchemaContent::Text(text) => {
                Self::Text { vocabulary: text.vocabulary(), sequence: DataSpec::default().sequence }
            }
        }
    }
}

/// The inputs of one mini-batch. The first dimension is the batch size.
#[derive(Debug, Clone, PartialEq)]
pub enum BatchInputs {
    /// Row-major `size × (product of the input shape)`, already normalised.
    Dense(Vec<f32>),
    /// Row-major `size × sequence` character indices.
    Tokens(Vec<u32>),
}

/// One mini-batch.
#[derive(Debug, Clone, PartialEq)]
pub struct Batch {
    /// Number of examples (sequences, for text).
    pub size: usize,
    /// The inputs.
    pub inputs: BatchInputs,
    /// One label per example, or `size × sequence` next characters for text. Regression targets are encoded
    /// with [`encode_target`].
    pub labels: Vec<u32>,
}

/// Encodes a regression target as a label by storing its bits. The target must already be standardised with
/// the schema's mean and standard deviation.
pub fn encode_target(standardised: f32) -> u32 {
    standardised.to_bits()
}

/// Decodes a label made by [`encode_target`] to the standardised regression target.
pub fn decode_target(label: u32) -> f32 {
    f32::from_bits(label)
}
