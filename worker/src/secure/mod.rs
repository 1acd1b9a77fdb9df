//! The worker's side of secure aggregation: the owner's settings, the keys and commitments on disk, and the
//! protocol steps.
//!
//! The `masks` crate decides what may be signed and revealed. Suggested reading order: [`Secure`] (settings),
//! `rounds` (protocol steps and persistence), `key_folder` (files and their retention), [`Coworkers`] (other
//! workers' keys) and `models` (detection of repeated models).

mod coworkers;
mod key_folder;
mod models;
mod rounds;
mod settings;
#[cfg(test)]
mod tests;

pub use coworkers::{Coworker, Coworkers, TrustError};
pub use key_folder::KeyFault;
pub use rounds::{SecureFault, SecureRounds};
pub use settings::Secure;
pub(crate) use settings::{NO_SECRET, admit, admit_evaluation};

use masks::{Fingerprint, VouchingKey};
use proto::names::RunId;
use std::path::Path;

/// Returns whether this state directory holds a mask key for the run.
pub(crate) fn has_keys(state_dir: &Path, run: &str) -> bool {
    run.parse::<RunId>().is_ok_and(|run| key_folder::mask_key_file(state_dir, &run).exists())
}

/// Returns the fingerprint of the worker's identity key, generating the key if necessary.
///
/// # Errors
/// Fails if the key cannot be read or stored.
pub fn fingerprint(state_dir: &Path) -> Result<Fingerprint, KeyFault> {
    std::fs::create_dir_all(state_dir).map_err(KeyFault::at(state_dir))?;
    let key = key_folder::read_or_make(&key_folder::vouching_file(state_dir))?;
    Ok(Fingerprint(VouchingKey::new(&key).public()))
}
