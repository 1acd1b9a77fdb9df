//! Local data: loading, dividing, batching. Data never leaves this process.
//!
//! A `Source` is one entry of a configuration; it loads a `Split` as a `Dataset`, which hands out
//! `Batch`es. `partition` divides a data set among the clients of a simulation.

pub mod formats;

mod alphabet;
mod augment;
mod blank;
mod csv;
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

/// Stored examples of a data set, for a device that holds them itself.
pub mod resident {
    pub use crate::augment::{Augment, Pixels, Pose, tables};
    pub use crate::dataset::{DatasetParts, KeyColumn, Store, Tokens};
}

/// Half of a data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split {
    /// Training examples.
    Train,
    /// Held-out examples.
    Test,
}

/// Facts of a data set that a model must know: the shape of one input and the number of classes.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum DataInfo {
    /// `channels × height × width` images with one label each.
    Images {
        /// Colour planes.
        channels: usize,
        /// Rows.
        height: usize,
        /// Columns.
        width: usize,
        /// Number of labels.
        classes: usize,
    },
    /// Feature vectors with one label each.
    Features {
        /// Length of a vector.
        dimension: usize,
        /// Number of labels.
        classes: usize,
    },
    /// Feature vectors with a number each, which is predicted.
    Quantity {
        /// Length of a vector.
        dimension: usize,
    },
    /// Character sequences; the target at each position is the next character.
    Text {
        /// Size of the alphabet.
        vocabulary: usize,
        /// Characters in a sequence.
        sequence: usize,
    },
}

impl DataInfo {
    /// Reads input shape and number of classes off a schema. The length of a text's sequences is the run's, and the
    /// usual one here.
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

/// Inputs of one mini-batch, first dimension `size`.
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
    /// One label per example, or `size × sequence` next characters for text. A number that is predicted is its
    /// [`quantity`].
    pub labels: Vec<u32>,
}

/// The label of a number that is predicted: the bits of what is left of it when the schema's mean is subtracted and
/// the rest divided by its deviation.
pub fn quantity(standardised: f32) -> u32 {
    standardised.to_bits()
}

/// The number of which a label was made by [`quantity`].
pub fn of_quantity(label: u32) -> f32 {
    f32::from_bits(label)
}
