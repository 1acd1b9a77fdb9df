//! Loads a saved model for inference only.

use crate::inputs::{run_file::read_spec, weights::read_model_bytes};
use causes::{CommandError, FailureCode};
use engine::{FrozenModel, read_safetensors_metadata};
use spec::ModelSpec;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Flags for a saved model that stands in for a provider.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct FrozenArgs {
    /// Saved model that stands in for the provider of a `black-box` run, at no cost
    #[arg(long, value_name = "FILE")]
    provider: Option<PathBuf>,
    /// Run file that the --provider model was trained with, if the model file does not specify its network
    #[arg(long, value_name = "FILE", requires = "provider")]
    provider_run: Option<PathBuf>,
}

impl FrozenArgs {
    /// Loads the stand-in model, if one was given, with its version.
    ///
    /// # Errors
    /// Fails if the model cannot be read.
    pub(super) fn model(&self) -> Result<Option<(Arc<FrozenModel>, String)>, CommandError> {
        let Some(file) = &self.provider else { return Ok(None) };
        let (model, version) = read(file, self.provider_run.as_deref(), "--provider-run")?;
        Ok(Some((Arc::new(model), version)))
    }
}

/// Loads a saved model and returns it with a version string. `run` is the run file that defines the network,
/// and `flag` names its flag for error messages.
///
/// # Errors
/// Fails if a file cannot be read or neither file specifies the network.
pub(crate) fn read(
    file: &Path,
    run: Option<&Path>,
    flag: &str,
) -> Result<(FrozenModel, String), CommandError> {
    let shown = file.display();
    let bytes = read_model_bytes(file)?;
    let damaged =
        |error: &dyn std::fmt::Display| CommandError::new(FailureCode::Data, format!("{shown}: {error}"));
    let notes = read_safetensors_metadata(&bytes).map_err(|error| damaged(&error))?;
    let network: ModelSpec = match (run, notes.get("network")) {
        (Some(run), _) => read_spec(run)?.1.model,
        (None, Some(network)) => serde_json::from_str(network).map_err(|error| damaged(&error))?,
        (None, None) => {
            let text = format!(
                "the file does not record its network architecture; pass the run file it was trained with as \
                 {flag} FILE"
            );
            return Err(damaged(&text));
        }
    };
    let version = blake3::hash(&bytes).to_hex()[..16].to_owned();
    Ok((FrozenModel::new(network, bytes), version))
}
