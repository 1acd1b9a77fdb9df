//! The `[data]` section.

use crate::{ImageFit, ImageSize, PredictionTarget, SpecError, held_out, is_zero, schema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The dataset, its preprocessing, and how simulations and the demo partition it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DataSpec {
    /// Name of the dataset in the worker and coordinator configurations. For a custom model, the default is
    /// the model's name.
    #[serde(default)]
    pub name: String,
    /// How one dataset is partitioned among simulated clients, or among workers configured with a shard
    /// number as in the demo.
    #[serde(default)]
    pub partition: Option<PartitionSpec>,
    /// Separate seed for partitioning, so that runs with different seeds can use the same partition. Default:
    /// the run's `seed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition_seed: Option<u64>,
    /// Variance of the feature noise added to the last client's inputs, from 0 to 1000. Client i of N gets i
    /// / N of this variance. Simulation only. Default: 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schemars(!skip_serializing_if)]
    pub noise: f64,
    /// Crops each training image with probability ½, after padding it by 4 pixels, or by 8 if it has at least 64 rows.
    /// The padding is zero after normalisation, which is the mean colour. Colour images are also flipped horizontally
    /// with probability ½. Default: `false`.
    #[serde(default)]
    pub augment: bool,
    /// Length of a training sequence in a text dataset, from 2 to 65,536 characters. Default: 80.
    #[serde(default = "default_sequence")]
    pub sequence: usize,
    /// Schema of the data, such as the order, types and scaling of a table's columns. Default: derived from
    /// the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<schema::Schema>,
    /// Size in pixels to which images are resized: one number, or `[height, width]`. Without it, all images
    /// must have the same size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<ImageSize>,
    /// How images with a different aspect ratio are resized. Default: `crop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fit: Option<ImageFit>,
    /// Whether an integer label column holds classes (classification) or a number (regression). By default
    /// the schema decides, or else each site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicts: Option<PredictionTarget>,
    /// Weight of each class in the training loss, from 0.001 to 1000, keyed by class name or index. Unlisted
    /// classes have weight 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub class_weights: BTreeMap<String, f64>,
    /// Declares columns of a table by name. Every site must have them. Other columns are still negotiated, except in a
    /// private run, which then uses only the declared ones and needs no `[data.schema]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<BTreeMap<String, schema::DeclaredVariable>>,
    /// Up to 32 SQL-like conditions that a row of a table must meet, as in `["age >= 18"]`. Default: all rows are used.
    #[serde(rename = "where")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// Up to 64 variables that are computed from each row of a table, as in `{ old = "age >= 65" }`. A variable replaces a
    /// column with the same name. Default: none.
    #[serde(rename = "derive")]
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub derived: BTreeMap<String, String>,
    /// How the held-out rows of a table without `test` are chosen. With `"content"`, networks, linear models, trees and
    /// regressions all hold out the same tenth, whatever the order of the rows. Private training uses `"position"` in its
    /// place. Default: that of a given model, otherwise `"content"` for training. Trees without the key choose their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_out: Option<held_out::HeldOutRule>,
}

impl DataSpec {
    /// Returns the loss weight of each class in `classes`, or an empty vector if no weights are set. Unnamed
    /// classes are numbered from 0.
    ///
    /// # Errors
    /// Fails if `class_weights` names an unknown class.
    pub fn weights_of(&self, classes: &[String]) -> Result<Vec<f32>, SpecError> {
        if self.class_weights.is_empty() {
            return Ok(Vec::new());
        }
        let mut weights = vec![1.0; classes.len()];
        for (name, weight) in &self.class_weights {
            let at = classes
                .iter()
                .position(|class| schema::normalise_value(class) == schema::normalise_value(name));
            let Some(at) = classes.iter().position(|class| class == name).or(at) else {
                let text = format!("`{name}` is not a class; expected {}", classes.join(", "));
                return Err(SpecError::new("data.class_weights", text));
            };
            weights[at] = *weight as f32;
        }
        Ok(weights)
    }
}

impl Default for DataSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            partition: None,
            partition_seed: None,
            noise: 0.0,
            augment: false,
            sequence: default_sequence(),
            schema: None,
            size: None,
            fit: None,
            predicts: None,
            class_weights: BTreeMap::new(),
            variables: None,
            filters: Vec::new(),
            derived: BTreeMap::new(),
            held_out: None,
        }
    }
}

fn default_sequence() -> usize {
    80
}

/// How a dataset is partitioned among clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum PartitionSpec {
    /// IID: examples are shuffled and split into shards of equal size.
    Iid {},
    /// Non-IID label skew, sampled from a symmetric Dirichlet distribution.
    Dirichlet {
        /// Dirichlet concentration, above 0. Smaller values make clients more heterogeneous.
        alpha: f64,
        /// If `true`, shards have equal sizes: each client samples classes from its prior, and exhausted
        /// classes are refilled (as in FL-Simulator). If `false`, each class is split among the clients, so
        /// shard sizes differ (as in pFedPT). Default: `false`.
        #[serde(default)]
        replacement: bool,
    },
    /// Non-IID label skew in which each client holds only a few classes.
    Pathological {
        /// Number of classes per client, at least 1.
        classes: usize,
    },
    /// Partitions by a key in the data: the speaker of a text, the folder of an image or a column of a CSV
    /// file.
    Natural {},
    /// Reads the partition from a file. Simulation only.
    File {
        /// Path of a text file with one client name per example, each on its own line, or of a JSON file that
        /// maps each client name to a list of example indices.
        path: String,
    },
    /// IID labels with power-law shard sizes: the size of shard `i` is proportional to `(i+1)^-exponent`.
    Size {
        /// Exponent of the power law, at least 0. An exponent of 0 gives equal sizes.
        exponent: f64,
    },
    /// IID labels with shard sizes sampled from a symmetric Dirichlet distribution (the quantity skew of
    /// NIID-Bench).
    Quantity {
        /// Dirichlet concentration, above 0. Smaller values make shard sizes more unequal.
        alpha: f64,
    },
}
