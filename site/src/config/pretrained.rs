//! The `[pretrained]` section: the owner's consent to fine-tuning, and the places that base models may come from.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::pretrained::BaseModelSources;
use std::{collections::BTreeMap, path::PathBuf};

/// Allows runs to fine-tune pretrained models on this site's data sets, including their free text. A base model is
/// looked for in `folders`, then in the Hugging Face cache, and then on the hub.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PretrainedConfig {
    /// Folders with checkpoints, by the name that runs give as `model.base`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, PathBuf>,
    /// Models that may be downloaded from the hub. A trailing `*` matches any ending, as in `"HuggingFaceTB/*"`. By
    /// default nothing is downloaded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub download: Vec<String>,
}

impl PretrainedConfig {
    /// Returns the places that a run's base model may come from.
    pub fn sources(&self) -> BaseModelSources {
        BaseModelSources {
            folders: self.folders.clone(),
            download: self.download.clone(),
            allows_paths: false,
        }
    }
}
