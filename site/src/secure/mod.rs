//! The worker's side of secure aggregation: the owner's settings, the keys and commitments on disk, and the
//! protocol steps.
//!
//! The `masks` crate decides what may be signed and revealed. Suggested reading order: [`SecureConfig`] (settings),
//! `rounds` (protocol steps and persistence), `key_folder` (files and their retention), [`KnownWorkers`] (other
//! workers' keys) and `models` (detection of repeated models).

mod evaluated_models;
mod integrity;
mod key_folder;
mod known_workers;
mod rounds;
#[cfg(test)]
mod tests;
mod trained_models;

pub use crate::config::secure::SecureConfig;
pub use integrity::check_files;
pub use key_folder::KeyFileError;
pub use known_workers::{KnownWorker, KnownWorkers, TrustError};
pub use rounds::{SecureAggregationError, SecureRounds};

use masks::{Fingerprint, WorkerSigningKey};
use spec::names::RunId;
use std::path::Path;

/// Returns whether this state directory holds a mask key for the run.
pub fn has_keys(state_dir: &Path, run: &str) -> bool {
    run.parse::<RunId>().is_ok_and(|run| key_folder::mask_key_file(state_dir, &run).exists())
}

/// Returns the fingerprint of the worker's identity key, generating the key if necessary.
///
/// # Errors
/// Fails if the key cannot be read or stored.
pub fn fingerprint(state_dir: &Path) -> Result<Fingerprint, KeyFileError> {
    std::fs::create_dir_all(state_dir).map_err(KeyFileError::at(state_dir))?;
    let key = key_folder::read_or_generate(&key_folder::vouching_file(state_dir))?;
    Ok(Fingerprint(WorkerSigningKey::new(&key).public()))
}

/// Returns whether a state directory has a key, so that [`fingerprint`] creates none.
pub fn has_key(state_dir: &Path) -> bool {
    key_folder::vouching_file(state_dir).exists()
}
