//! A saved model that is asked and not trained, read from its file.

use crate::{
    exit::{Code, Failure},
    run::weights::read_whole,
    run_file::read_spec,
};
use engine::{Frozen, read_notes};
use proto::spec::ModelSpec;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// The model that stands for a provider.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct FrozenArgs {
    /// Saved model that answers in the place of the run's provider (`black-box`); nothing is paid for
    #[arg(long, value_name = "FILE")]
    provider: Option<PathBuf>,
    /// The run file that this model was trained by, where its own file does not say which network it is
    #[arg(long, value_name = "FILE", requires = "provider")]
    provider_run: Option<PathBuf>,
}

impl FrozenArgs {
    /// The model that was given, and its version.
    ///
    /// # Errors
    /// If it cannot be read.
    pub(super) fn model(&self) -> Result<Option<(Arc<Frozen>, String)>, Failure> {
        let Some(file) = &self.provider else { return Ok(None) };
        let (model, version) = read(file, self.provider_run.as_deref(), "--provider-run")?;
        Ok(Some((Arc::new(model), version)))
    }
}

/// Reads a saved model; gives it with a name for its version. `run`: the run file that says which network it is, and `flag`
/// by which it is given.
///
/// # Errors
/// If a file cannot be read, or none says which network it is.
pub(crate) fn read(file: &Path, run: Option<&Path>, flag: &str) -> Result<(Frozen, String), Failure> {
    let shown = file.display();
    let bytes = read_whole(file)?;
    let damaged = |error: &dyn std::fmt::Display| Failure::new(Code::Data, format!("{shown}: {error}"));
    let notes = read_notes(&bytes).map_err(|error| damaged(&error))?;
    let network: ModelSpec = match (run, notes.get("network")) {
        (Some(run), _) => read_spec(run)?.1.model,
        (None, Some(network)) => serde_json::from_str(network).map_err(|error| damaged(&error))?,
        (None, None) => {
            let text = format!(
                "it does not say which network it is: add {flag} FILE, the run file that it was trained by"
            );
            return Err(damaged(&text));
        }
    };
    let version = blake3::hash(&bytes).to_hex()[..16].to_owned();
    Ok((Frozen::new(network, bytes), version))
}
