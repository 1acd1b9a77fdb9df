//! `starling worker secret`, `fingerprint` and `trust`: key management for secure aggregation.

use crate::{runtime::config::ConfigLayers, terminal::output};
use ::site::secure::{KnownWorkers, TrustError, fingerprint, has_key};
use causes::{CommandError, FailureCode};
use masks::FederationSecret;
use serde_json::json;
use std::path::{Path, PathBuf};

/// Flags that locate the local worker, which does not have to be running.
#[derive(Debug, clap::Args)]
pub(super) struct LocalWorker {
    /// Configuration file of the worker or peer [default: worker.toml, unless the default state folder exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Worker state folder [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

impl LocalWorker {
    pub(super) fn worker(&self) -> Result<::site::Config, CommandError> {
        // Earlier releases used the default state folder, whatever files were beside it.
        let has_state = self.state_dir.is_some()
            || Path::new("starling-worker").is_dir()
            || std::env::var_os("STARLING__STATE_DIR").is_some();
        let usual =
            Some(Path::new(crate::runtime::daemon::WORKER_FILE)).filter(|file| !has_state && file.exists());
        let layers = match self.config.as_deref().or(usual) {
            Some(file) => ConfigLayers::read(file)?,
            // Nothing here depends on the name.
            None => ConfigLayers::without_file().flag("name", Some("worker")),
        };
        layers.flag("state_dir", self.state_dir.as_ref()).extract_site()
    }

    /// Returns the worker's state folder, or fails if there is none.
    pub(super) fn existing_state_dir(&self) -> Result<PathBuf, CommandError> {
        let state_dir = self.worker()?.state_dir;
        if state_dir.is_dir() {
            return Ok(state_dir);
        }
        let text =
            format!("{}: no such directory; give the worker's --config or --state-dir", state_dir.display());
        Err(CommandError::new(FailureCode::NotFound, text))
    }
}

/// Generates a federation secret and prints it.
pub(super) fn secret(json: bool) -> Result<(), CommandError> {
    let secret = FederationSecret(identity::random()).text();
    if json { output::line(json!({ "secret": secret })) } else { output::line(secret) }
}

/// Prints the fingerprint of the worker's key, or of the shared secret if `of_secret` is true.
pub(super) fn show_fingerprint(place: &LocalWorker, of_secret: bool, json: bool) -> Result<(), CommandError> {
    let config = place.worker()?;
    let print = |kind: &str, text: String| {
        if json { output::line(json!({ "kind": kind, "fingerprint": text })) } else { output::line(text) }
    };
    if !of_secret {
        // Owners exchange fingerprints before the first start, so the folder that a file names need not exist yet.
        let folder = if let (Some(file), None) = (&place.config, &place.state_dir) {
            check_working_directory(file, &config.state_dir)?;
            config.state_dir
        } else {
            place.existing_state_dir()?
        };
        let (is_new, key) = (!has_key(&folder), fingerprint(&folder).map_err(failed)?);
        if is_new {
            output::note(format!(
                "note: created a new key in {}; if the worker keeps its state elsewhere, give that folder with --state-dir",
                std::path::absolute(&folder).unwrap_or(folder).display()
            ));
        }
        return print("key", key.to_string());
    }
    let advice = "there is no secret in the configuration; pass the worker's configuration with --config, \
                  and set `secret` under [secure] in it. One site owner creates the secret with `starling \
                  worker secret` and shares it with the others";
    let secure = config.secure.ok_or_else(|| CommandError::usage(advice))?;
    print("secret", secure.secret.fingerprint())
}

/// Refuses to create a relative state folder if the worker probably starts elsewhere. That is so if the folder exists
/// next to the configuration file, or if this command runs in a subfolder of the file's folder.
fn check_working_directory(file: &Path, state_dir: &Path) -> Result<(), CommandError> {
    if state_dir.is_absolute() || state_dir.is_dir() {
        return Ok(());
    }
    let home = file.parent().and_then(|parent| parent.canonicalize().ok());
    let (Some(home), Ok(here)) = (home, Path::new(".").canonicalize()) else { return Ok(()) };
    if here == home || !(here.starts_with(&home) || home.join(state_dir).is_dir()) {
        return Ok(());
    }
    let text = format!(
        "{}: no such directory; `state_dir` is relative, so run this command where the worker starts, probably in {}. \
         If the worker will start here, create the directory first",
        here.join(state_dir).display(),
        home.display()
    );
    Err(CommandError::new(FailureCode::NotFound, text))
}

/// Accepts another worker's new key, which its owner has confirmed.
pub(super) fn trust(place: &LocalWorker, name: &str, json: bool) -> Result<(), CommandError> {
    let config = place.worker()?;
    if let Some(file) = config.secure.and_then(|secure| secure.known) {
        let text = format!(
            "this worker takes part only with the workers listed in {}: correct the line of `{name}` there",
            file.display()
        );
        return Err(CommandError::usage(text));
    }
    let key = accept(&config.state_dir, name)?;
    if json {
        return output::line(json!({ "name": name, "fingerprint": key }));
    }
    output::line(format!("{name} is known as {key} from now on"))
}

fn accept(state_dir: &Path, name: &str) -> Result<String, CommandError> {
    match KnownWorkers::new(state_dir).trust(name) {
        Ok(key) => Ok(key.to_string()),
        Err(TrustError::Nothing(text)) => Err(CommandError::new(FailureCode::NotFound, text)),
        Err(TrustError::File(error)) => Err(failed(error)),
    }
}

fn failed(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Create, error.to_string())
}
