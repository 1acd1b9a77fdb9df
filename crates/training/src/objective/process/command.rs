//! The configuration that starts a user's process.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf};

/// Command that starts the process of a custom model, or of a custom algorithm's server step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProcessCommand {
    /// The executable, followed by its arguments.
    pub command: Vec<String>,
    /// Working directory of the process. Defaults to that of the parent process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub dir: Option<PathBuf>,
    /// Environment variables to set in addition to the inherited ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
}
