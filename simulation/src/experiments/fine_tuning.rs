//! Completes the run file of a new pretrained run: reads its chat template, and states the defaults for fine-tuning.
//!
//! This happens at the submitter, before the file is signed. The parser's own defaults never change, so stored and signed
//! runs keep their meaning, and machines of every release read a completed file alike.

use crate::experiments::run_file::validate;
use platform::files;
use spec::{
    ExternalModel, Optimizer, RunSpec, SpecError,
    plan::Noise,
    pretrained::{FineTuning, FineTuningTask},
};
use std::path::Path;
use toml::{Table, Value};

const BATCH: usize = 8;
const CLASSIFIER_LR: f64 = 0.002;
const LANGUAGE_MODEL_LR: f64 = 0.001;
/// A stated rate above this was chosen for SGD, and would make AdamW diverge.
const ADAMW_LR_MAX: f32 = 0.01;

/// The defaults that were written into a run file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppliedDefaults {
    without: Option<Box<RunSpec>>,
    /// The run with all defaults but `model.standardise`, if that one was applied.
    unstandardised: Option<Box<RunSpec>>,
    /// The run as releases before 0.2.0 read the file, if that differs.
    stored_reading: Option<Box<RunSpec>>,
    keys: Vec<String>,
}

impl AppliedDefaults {
    /// Returns the run as a release without these defaults stored it, if any were applied.
    pub fn earlier_run(&self) -> Option<&RunSpec> {
        self.without.as_deref().filter(|_| !self.keys.is_empty())
    }

    /// Iterates over the forms in which earlier releases, which had fewer defaults, stored the run.
    pub fn earlier_runs(&self) -> impl Iterator<Item = &RunSpec> {
        [&self.stored_reading, &self.unstandardised]
            .into_iter()
            .flatten()
            .map(Box::as_ref)
            .chain(self.earlier_run())
    }

    /// Returns a line that lists the defaults, if any were applied.
    pub fn note(&self) -> Option<String> {
        self.earlier_run().map(|_| format!("note: fine-tuning defaults: {}", self.keys.join(", ")))
    }

    /// Sets a key, unless the file has it or would become invalid. Returns whether it was set.
    fn offer(&mut self, file: &mut Table, section: &str, key: &str, value: impl Into<Value>) -> bool {
        let (mut changed, value) = (file.clone(), value.into());
        let keys = changed.entry(section).or_insert_with(|| Table::new().into()).as_table_mut();
        let is_new = keys.is_some_and(|keys| keys.insert(key.to_owned(), value.clone()).is_none());
        let is_set = is_new && validate(&changed).is_ok();
        if is_set {
            *file = changed;
            self.keys.push(format!("{section}.{key} = {value}"));
        }
        is_set
    }

    fn offer_training(&mut self, file: &mut Table, spec: &RunSpec, model: &FineTuning) {
        let local = &spec.local;
        let optimizer = |kind: &str| Table::from_iter([("kind".to_owned(), kind.into())]);
        let suits_adam = local.omits_lr() || local.lr <= ADAMW_LR_MAX;
        let uses_adam = !matches!(local.optimizer, Optimizer::Sgd { .. })
            || (suits_adam && self.offer(file, "local", "optimizer", optimizer("adamw")));
        if !uses_adam {
            // This changes nothing, but the note then shows that AdamW is not used.
            self.offer(file, "local", "optimizer", optimizer("sgd"));
        } else if local.omits_lr() {
            let lr = if model.task.is_classification() { CLASSIFIER_LR } else { LANGUAGE_MODEL_LR };
            self.offer(file, "local", "lr", lr);
        }
        if spec.pipeline().noise() != Some(Noise::Records) {
            self.offer(file, "local", "batch", BATCH.max(local.accumulate) as i64);
        }
    }
}

/// Completes a run file in `folder`. A file for another kind of model is unchanged, and an invalid one gets no defaults.
///
/// # Errors
/// Fails if `model.chat_template_file` or `model.fine_tuning_defaults` is invalid.
pub fn complete(file: &mut Table, folder: &Path) -> Result<AppliedDefaults, SpecError> {
    let applied = complete_pretrained(file, folder)?;
    let stored = as_stored(file);
    let stored_reading =
        stored.filter(|stored| validate(file).is_ok_and(|spec| spec != *stored)).map(Box::new);
    Ok(AppliedDefaults { stored_reading, ..applied })
}

fn as_stored(file: &Table) -> Option<RunSpec> {
    RunSpec::from_stored_toml(&toml::to_string(file).ok()?).ok()
}

fn complete_pretrained(file: &mut Table, folder: &Path) -> Result<AppliedDefaults, SpecError> {
    let mut applied = AppliedDefaults::default();
    let section = file.get_mut("model").and_then(Value::as_table_mut);
    let Some(section) = section.filter(|keys| keys.get("kind").and_then(Value::as_str) == Some("pretrained"))
    else {
        return Ok(applied);
    };
    inline_template(section, folder).map_err(|detail| invalid("chat_template_file", detail))?;
    match section.remove("fine_tuning_defaults") {
        None | Some(Value::Boolean(true)) => {}
        Some(Value::Boolean(false)) => return Ok(applied),
        Some(other) => {
            return Err(invalid("fine_tuning_defaults", format!("is {other}; expected true or false")));
        }
    }
    let Ok(spec) = validate(file) else { return Ok(applied) };
    let Some(model) = spec.external().and_then(ExternalModel::fine_tuning) else { return Ok(applied) };
    let stored = as_stored(file).map(Box::new);
    if let Some(tokens) = model.task.default_max_tokens() {
        applied.offer(file, "model", "max_tokens", tokens as i64);
    }
    if model.task == FineTuningTask::Text {
        applied.offer(file, "model", "end_token", true);
    }
    if !spec.pipeline().is_evaluation() {
        applied.offer_training(file, &spec, &model);
    }
    // Noise would also change the layer that standardises.
    let before =
        as_stored(file).filter(|_| !spec.pipeline().is_private() && !spec.pipeline().is_evaluation());
    applied.unstandardised =
        before.filter(|_| applied.offer(file, "model", "standardise", true)).map(Box::new);
    Ok(AppliedDefaults { without: stored, ..applied })
}

fn invalid(key: &str, detail: String) -> SpecError {
    SpecError { key: format!("model.{key}"), detail }
}

fn inline_template(model: &mut Table, folder: &Path) -> Result<(), String> {
    let Some(path) = model.remove("chat_template_file") else { return Ok(()) };
    let path = folder.join(path.as_str().ok_or_else(|| format!("is {path}; expected a path"))?);
    let text = files::read_text(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    match model.insert("chat_template".to_owned(), text.into()) {
        None => Ok(()),
        Some(_) => Err("`model.chat_template` is set too; remove one of them".to_owned()),
    }
}
