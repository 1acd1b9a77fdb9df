//! The parts of a request to `starling-pretrained` that commands and sites also use.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf};

/// The places where a base model is looked for: `folders`, then the Hugging Face cache, then the hub.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaseModelSources {
    /// Folders with checkpoints, by the value of `model.base`. The key `*` matches every base.
    pub folders: BTreeMap<String, PathBuf>,
    /// Names that may be downloaded. A trailing `*` matches any ending.
    pub download: Vec<String>,
    /// Whether `model.base` may be a path. False at a site, where a run must not choose what is read.
    pub allows_paths: bool,
}

impl BaseModelSources {
    /// Returns the sources for a command that users run on their own machine, where everything is allowed.
    pub fn unrestricted(folder: Option<PathBuf>) -> Self {
        let folders = folder.map(|folder| ("*".to_owned(), folder)).into_iter().collect();
        Self { folders, download: vec!["*".to_owned()], allows_paths: true }
    }

    /// Returns the folder that is configured for `base`.
    pub fn folder(&self, base: &str) -> Option<&PathBuf> {
        self.folders.get(base).or_else(|| self.folders.get("*"))
    }

    /// Returns whether `base` may be downloaded.
    pub fn allows_download(&self, base: &str) -> bool {
        let matches = |allowed: &String| match allowed.strip_suffix('*') {
            Some(start) => base.starts_with(start),
            None => allowed == base,
        };
        self.download.iter().any(matches)
    }
}

/// The examples of a file that are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvaluatedRows {
    /// Every example.
    All,
    /// The examples that training uses.
    Training,
    /// The examples that training holds out.
    HeldOut,
}

/// The arguments of `starling generate`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenerateRequest {
    /// A trained model's file, or the name or folder of a base model without an adapter.
    pub model: String,
    /// The text to continue, or the user's message for a chat model.
    pub prompt: String,
    /// The system message for a chat model.
    pub system: Option<String>,
    /// Whether to apply the chat template. `None` follows the run's task, or the presence of a template.
    pub chat: Option<bool>,
    /// Maximum number of new tokens.
    pub max_tokens: usize,
    /// Softmax temperature. 0 always takes the most likely token.
    pub temperature: f64,
    /// Number of most likely tokens to keep.
    pub top_k: Option<usize>,
    /// Probability mass of the most likely tokens to keep.
    pub top_p: Option<f64>,
    /// The α of a Bregman decoder. 1 is the Kullback-Leibler divergence.
    pub bregman_alpha: Option<f64>,
    /// The Bregman decoder's cost λ of each token that is kept. Without it, the decoder keeps `top_k` tokens.
    pub bregman_lambda: Option<f64>,
    /// Seed of the sampling.
    pub seed: u64,
    /// Whether to print one JSON object at the end instead of streaming the text.
    pub json: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_models_may_be_downloaded() {
        let download = vec!["lab/*".to_owned(), "org/bert".to_owned()];
        let sources = BaseModelSources { download, ..BaseModelSources::default() };
        let allowed = ["lab/any", "org/bert", "org/bert-large", "laboratory/any"];
        assert_eq!(allowed.map(|base| sources.allows_download(base)), [true, true, false, false]);
        assert!(!BaseModelSources::default().allows_download("org/bert"));
    }
}
