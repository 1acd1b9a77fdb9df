//! Writes the file that `final_model` names. It holds the model of the run that has finished last.

use super::{RunResult, storage};
use crate::{host::PeerHost, runs::KnownRun};
use platform::files;
use proto::model_file::{self, ModelValues, RUN_FILE};
use site::{WorkerError, results::write_model};
use spec::RunSpec;
use std::{fs, path::Path};

/// Returns the metadata that a model file has in addition to its header's.
pub(super) fn notes(spec: &RunSpec, result: &RunResult) -> Vec<(&'static str, String)> {
    let members: Vec<&String> = result.model.members.keys().collect();
    let mut notes = vec![
        ("members", serde_json::json!(members).to_string()),
        ("missing_members", serde_json::json!(result.model.missing).to_string()),
    ];
    notes.extend(spec.external().is_none().then(|| (RUN_FILE, spec.to_json())));
    notes.extend(spec::guarantee::model_guarantee(spec).map(|guarantee| ("privacy", guarantee.to_string())));
    notes
}

/// Writes a run's final model, unless the file has that content already. An evaluation produces no model.
pub(super) fn write(host: &PeerHost, run: &KnownRun, result: &RunResult) -> Result<(), WorkerError> {
    let file = host.settings.final_model.as_deref().filter(|_| !run.spec.pipeline().is_evaluation());
    let Some((file, header)) = file.zip(storage::load_header(run)) else { return Ok(()) };
    if !result.has_trained(&run.spec) && file.exists() {
        tracing::warn!(run = %run.id, file = %file.display(), "the updates of every member were rejected, so the file keeps its earlier model");
        return Ok(());
    }
    let (weights, notes) = (storage::load(run, result.model.digest)?, notes(&*run.completed_spec()?, result));
    let values = ModelValues { weights: &weights, ..ModelValues::default() };
    if let Ok(bytes) = fs::read(file)
        && model_file::encode(&header, result.model.digest, values, &notes)
            .is_ok_and(|parts| parts.concat() == bytes)
    {
        return Ok(());
    }
    let written = write_model(file, files::SHARED, &header, values, &notes);
    written.map(drop).map_err(|error| WorkerError::Model(format!("`final_model`: {error}")))
}

/// Provides the model of a run that finished before this process started, because `final_model` may be a new path. A
/// later run's model is never replaced.
pub(crate) fn restore(host: &PeerHost, run: &KnownRun) -> Result<(), WorkerError> {
    let is_last = host.runs.last_trained()?.is_some_and(|last| last.id == run.id);
    let is_requested = run.is_configured
        && host.settings.until_done
        && !host.settings.final_model.as_deref().is_some_and(Path::exists);
    match run.read(RunResult::FILE)? {
        Some(result) if is_last || is_requested => write(host, run, &result),
        _ => Ok(()),
    }
}
