//! Finds `starling-pretrained`, the binary that runs pretrained models, and builds the command that starts it.
//!
//! It is a separate binary because candle's CUDA backend cannot be linked with the engine's, and so that builds
//! without it stay small.

use super::{ObjectiveError, ProcessCommand};
use data::DataSource;
use engine::cuda::Precision;
use serde::Serialize;
use spec::{
    RunSpec,
    pretrained::protocol::{Action, ComputePrecision},
};
use std::{collections::BTreeMap, env, path::PathBuf};

const BINARY: &str = "starling-pretrained";
/// Environment variable with the path of the binary.
const VARIABLE: &str = "STARLING_PRETRAINED";

/// Returns the path of the binary: the one in `STARLING_PRETRAINED`, next to this executable, or on the `PATH`.
///
/// # Errors
/// Says how to install the binary. The message has no local path, so it may be sent to the coordinator.
pub fn find_pretrained_binary() -> Result<PathBuf, ObjectiveError> {
    let is_file = |path: &PathBuf| path.is_file();
    if let Some(path) = env::var_os(VARIABLE).filter(|path| !path.is_empty()) {
        let text = format!("{VARIABLE} does not name a file; set it to the path of `{BINARY}`, or unset it");
        return Some(path.into()).filter(is_file).ok_or(ObjectiveError::Model(text));
    }
    platform::process::find_companion(BINARY).ok_or_else(|| {
        ObjectiveError::Model(format!(
            "pretrained models need the binary `{BINARY}`, which is not installed; copy it from the release archive \
             to the folder of `starling`, or run `pip install ./pretrained` or \
             `cargo install --path pretrained --locked` in the source folder"
        ))
    })
}

/// Returns the command that carries out a request.
///
/// # Errors
/// Fails if the binary is not installed or a path is not valid UTF-8.
pub fn request_command(request: &impl Serialize) -> Result<ProcessCommand, ObjectiveError> {
    let binary = find_pretrained_binary()?.into_os_string().into_string().map_err(|_| not_unicode())?;
    let request = serde_json::to_string(request).map_err(|_| not_unicode())?;
    Ok(ProcessCommand { command: vec![binary, request], dir: None, env: BTreeMap::new() })
}

/// Refuses a data set with a person column, because pretrained models count, hold out and clip single records. Reads
/// no data.
///
/// # Errors
/// States the reason and the alternatives.
pub fn check_pretrained_data(data: &DataSource) -> Result<(), ObjectiveError> {
    if data.person_column().is_none() {
        return Ok(());
    }
    let text = "the data set has a `person` column, but a pretrained model protects single records and not people; use \
                a built-in model, or a data set with one record for each person and no `person` key";
    Err(ObjectiveError::Data(text.into()))
}

/// Returns the action that serves a run's model on a data set.
///
/// # Errors
/// Fails if the data set has a person column or a path is not valid UTF-8.
pub fn serve_action(spec: &RunSpec, data: &DataSource, memory: u64) -> Result<Action, ObjectiveError> {
    Ok(Action::Serve { data: served_data(data)?, private: spec.charges_workers(), memory })
}

fn served_data(data: &DataSource) -> Result<serde_json::Value, ObjectiveError> {
    check_pretrained_data(data)?;
    serde_json::to_value(data).map_err(|_| not_unicode())
}

/// Converts a worker's `precision` for a request.
pub fn compute_precision(precision: Precision) -> ComputePrecision {
    match precision {
        Precision::F32 => ComputePrecision::F32,
        Precision::Tf32 => ComputePrecision::Tf32,
        Precision::Bf16 => ComputePrecision::Bf16,
    }
}

fn not_unicode() -> ObjectiveError {
    ObjectiveError::Model(format!("a path for `{BINARY}` is not valid UTF-8; rename the file or folder"))
}
