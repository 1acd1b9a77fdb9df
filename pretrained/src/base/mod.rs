//! Finds the files of a base model: in a configured folder, in the Hugging Face cache, or on the hub.
//!
//! Only the files that the task needs are downloaded, and weights only as safetensors. The weights are a separate
//! step, so that a model can be refused before they are downloaded.

mod cache;
mod hub;
mod retry;
mod tls;

use crate::{
    error::{Failure, FailureCode, Result},
    output,
};
use cache::{Snapshot, is_commit};
use platform::files;
use serde_json::Value;
use spec::pretrained::{BaseModelSources, FineTuning, FineTuningTask};
use std::{
    collections::BTreeSet,
    io::ErrorKind,
    path::{Path, PathBuf},
};

pub(crate) const CONFIG: &str = "config.json";
pub(crate) const WEIGHTS: &str = "model.safetensors";
pub(crate) const WEIGHT_INDEX: &str = "model.safetensors.index.json";
pub(crate) const TEMPLATE: &str = "chat_template.jinja";
const TEMPLATE_FOLDER: &str = "additional_chat_templates";
/// The files in which a checkpoint can have chat templates, apart from `tokenizer_config.json`.
pub(crate) const TEMPLATES: [&str; 4] = [
    TEMPLATE,
    "chat_template.json",
    "additional_chat_templates/default.jinja",
    "additional_chat_templates/tool_use.jinja",
];
const IMAGE_PROCESSOR: &str = "preprocessor_config.json";
const TOKENIZER: &str = "tokenizer.json";
const TOKENIZER_SETTINGS: [&str; 3] =
    ["tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"];
/// The files of older checkpoints that have no [`TOKENIZER`].
const VOCABULARIES: [&str; 3] = ["vocab.txt", "vocab.json", "merges.txt"];
pub(crate) const GENERATION: &str = "generation_config.json";
/// Maximum size in bytes of a configuration or tokenizer file.
const TEXT_FILE_MAX: u64 = 256 << 20;

/// A local folder with the files of a base model.
#[derive(Debug)]
pub(crate) struct BaseFolder {
    /// The value of `model.base`, which messages use instead of the local path.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// The hub's commit, unless the user gave the folder.
    pub(crate) commit: Option<String>,
    snapshot: Option<Snapshot>,
}

impl BaseFolder {
    /// Finds the base of `model`, and downloads at most its `config.json`.
    ///
    /// `resolved` is the commit that a run recorded. If it is unavailable, `model.revision` is used instead, because
    /// another commit can have the same files. The caller must then compare the digests.
    pub(crate) fn locate(
        model: &FineTuning,
        resolved: Option<&str>,
        sources: &BaseModelSources,
    ) -> Result<Self> {
        let name = model.base.clone();
        let as_path = Some(PathBuf::from(&name)).filter(|path| sources.allows_paths && path.is_dir());
        if let Some(path) = sources.folder(&name).cloned().or(as_path) {
            return Ok(Self { name, path, commit: None, snapshot: None });
        }
        if !model.has_hub_name() {
            let failure = if sources.allows_paths {
                Failure::new(FailureCode::NotFound, format!("base model `{name}`: no such folder"))
            } else {
                Failure::usage(format!("`model.base` is `{name}`; a worker accepts only a name on the hub"))
            };
            return Err(failure.into_public());
        }
        let revision = model.revision.as_deref().unwrap_or("main");
        let open = |revision: &str| {
            let mut snapshot = Snapshot::open(&name, revision, sources.allows_download(&name))?;
            snapshot.require(CONFIG).map(|()| snapshot)
        };
        let preferred = resolved.filter(|commit| is_commit(commit)).unwrap_or(revision);
        let snapshot = match open(preferred) {
            Err(failure) if preferred != revision => {
                output::warn(format!("commit {preferred} of `{name}` is not available; trying `{revision}`"));
                open(revision).map_err(|_| failure)?
            }
            opened => opened?,
        };
        Ok(Self {
            name,
            path: snapshot.path(),
            commit: Some(snapshot.commit().to_owned()),
            snapshot: Some(snapshot),
        })
    }

    /// Downloads the files that turn the task's records into model inputs.
    pub(crate) fn fetch_preprocessing(&mut self, task: FineTuningTask) -> Result<()> {
        let Some(snapshot) = &mut self.snapshot else { return Ok(()) };
        if task == FineTuningTask::ClassifyImages {
            return snapshot.require(IMAGE_PROCESSOR);
        }
        if !snapshot.fetch(TOKENIZER)? {
            let found: Result<Vec<bool>> = VOCABULARIES.iter().map(|file| snapshot.fetch(file)).collect();
            if !found?.contains(&true) && !snapshot.is_known_absent(TOKENIZER) {
                snapshot.require(TOKENIZER)?;
            }
        }
        let generation = TEMPLATES.iter().chain([&GENERATION]).filter(|_| !task.is_classification());
        TOKENIZER_SETTINGS.iter().chain(generation).try_for_each(|file| snapshot.fetch(file).map(drop))
    }

    /// Downloads the weights, which are the last files that a model needs.
    pub(crate) fn fetch_weights(&mut self) -> Result<()> {
        let Some(mut snapshot) = self.snapshot.take() else {
            if [WEIGHTS, WEIGHT_INDEX].iter().any(|file| self.path.join(file).is_file()) {
                return Ok(());
            }
            return Err(self.invalid(WEIGHTS, "is missing; only safetensors weights are read"));
        };
        if snapshot.fetch(WEIGHTS)? || !snapshot.fetch(WEIGHT_INDEX)? {
            return snapshot.require(WEIGHTS);
        }
        let index = self.json(WEIGHT_INDEX)?;
        let shards = index["weight_map"].as_object().into_iter().flat_map(|shards| shards.values());
        for shard in shards.filter_map(Value::as_str).collect::<BTreeSet<_>>() {
            let is_plain = shard.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            if !is_plain || Path::new(shard).extension().is_none_or(|ending| ending != "safetensors") {
                return Err(
                    self.invalid(WEIGHT_INDEX, format!("lists {shard:?}; expected a safetensors file"))
                );
            }
            snapshot.require(shard)?;
        }
        Ok(())
    }

    /// Reads a text file, or returns `None` if the checkpoint does not have it.
    pub(crate) fn text(&self, file: &str) -> Result<Option<String>> {
        let path = self.path.join(file);
        let unreadable = |error: std::io::Error| self.invalid(file, format!("cannot be read: {error}"));
        match path.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Ok(found) if found.len() > TEXT_FILE_MAX => {
                Err(self
                    .invalid(file, format!("has {} bytes; expected at most {TEXT_FILE_MAX}", found.len())))
            }
            _ => files::read_text(&path).map(Some).map_err(unreadable),
        }
    }

    pub(crate) fn required_text(&self, file: &str) -> Result<String> {
        self.text(file)?.ok_or_else(|| Failure {
            code: FailureCode::NotFound,
            ..self.invalid(file, "is missing; expected a complete checkpoint, as `save_pretrained` writes it")
        })
    }

    /// Reads a JSON object, or returns `Value::Null` if the checkpoint does not have the file.
    pub(crate) fn json(&self, file: &str) -> Result<Value> {
        let Some(text) = self.text(file)? else { return Ok(Value::Null) };
        match serde_json::from_str(&text) {
            Ok(object @ Value::Object(_)) => Ok(object),
            Ok(_) => Err(self.invalid(file, "is not a JSON object")),
            Err(error) => Err(self.invalid(file, format!("is not valid JSON: {error}"))),
        }
    }

    /// Describes a problem with one of the checkpoint's files. `problem` must not contain a local path.
    pub(crate) fn invalid(&self, file: &str, problem: impl std::fmt::Display) -> Failure {
        Failure::new(FailureCode::Data, format!("{} {problem}", self.path.join(file).display()))
            .with_public(format!("{file} of base model `{}` {problem}", self.name))
    }

    /// Converts an error of the model library, whose text may contain the folder's path.
    pub(crate) fn failure(&self, error: transformer::Error) -> Failure {
        let failure = Failure::from(error);
        // Allowed text match: a path.
        let public = failure.message.replace(&self.path.display().to_string(), &self.name);
        failure.with_public(public)
    }
}

/// Lists every file that [`BaseFolder::fetch_preprocessing`] can download.
pub(crate) fn preprocessing_files() -> impl Iterator<Item = &'static str> {
    [IMAGE_PROCESSOR, TOKENIZER, GENERATION]
        .into_iter()
        .chain(TOKENIZER_SETTINGS)
        .chain(VOCABULARIES)
        .chain(TEMPLATES)
}
