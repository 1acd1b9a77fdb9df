//! Loads, partitions and batches local data. The data never leaves this process.
//!
//! A `Source` is one data entry in a configuration file. It loads a `Split` as a `Dataset`, which produces
//! `Batch`es. `partition` distributes a data set among the clients of a simulation.

pub mod formats;

mod alphabet;
mod augment;
mod blank;
mod dataset;
mod detect;
mod digits;
mod disclosure;
mod error;
mod folder;
mod footprint;
mod images;
mod inventory;
mod leaf;
mod limit;
mod noise;
mod parquet_file;
mod partition;
mod picture;
mod random;
mod source;
mod table;
mod text;
mod tolerant;
mod unpack;
mod unscored;

use spec::DataSpec;
use spec::schema::{Content, ImageSchema, Schema};

pub use dataset::{Dataset, Keys, Normalisation};
pub use detect::{detect, detect_plain};
pub use disclosure::{DescriptionHistory, describe_site};
pub use error::DataError;
pub use footprint::Footprint;
pub use inventory::{Fingerprint, Inventory};
pub use noise::FeatureNoise;
pub use partition::{
    Division, divide, division_digest, matched, named_clients, partition, partition_held_out,
};
pub use random::{Rng, epoch_order, stream};
pub use source::{Both, FolderKey, Source, TextKey};
pub use table::{
    DateOrder, Described, Judged, NewRows, Predicts, Refusal, Scored, Sheet, TableKeys, TableSource, guard,
    unguard,
};
pub use unscored::{NewImages, NewLines, Unscored};

/// The storage types behind a data set, for backends that keep a copy in GPU memory.
pub mod resident {
    pub use crate::augment::{Augment, Pixels, Pose, tables};
    pub use crate::dataset::{DatasetParts, KeyColumn, Store, Tokens};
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
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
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
    pub fn of(schema: &Schema) -> Self {
        let classes = schema.classes().len();
        match schema.content() {
            Content::Table(table) if table.quantity().is_some() => {
                Self::Quantity { dimension: table.dimension() }
            }
            Content::Table(table) => Self::Features { dimension: table.dimension(), classes },
            Content::Images(images) => {
                let ImageSchema { channels, height, width, .. } = *images;
                Self::Images { channels, height, width, classes }
            }
            Content::Text(text) => {
                Self::Text { vocabulary: text.vocabulary(), sequence: DataSpec::default().sequence }
            }
        }
    }
}

/// The inputs of one mini-batch. The first dimension is the batch size.
#[derive(Debug, Clone, PartialEq)]
pub enum Inputs {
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
    pub inputs: Inputs,
    /// One label per example, or `size × sequence` next characters for text. Regression targets are encoded
    /// with [`quantity`].
    pub labels: Vec<u32>,
}

/// Encodes a regression target as a label by storing its bits. The target must already be standardised with
/// the schema's mean and standard deviation.
pub fn quantity(standardised: f32) -> u32 {
    standardised.to_bits()
}

/// Decodes a label made by [`quantity`] to the standardised regression target.
pub fn of_quantity(label: u32) -> f32 {
    f32::from_bits(label)
}
