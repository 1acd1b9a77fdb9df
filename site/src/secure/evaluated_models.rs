//! Records the sites with which each model's metrics were summed.
//!
//! Two sums for one model over different sites would reveal the metrics of the sites in which they differ. A worker
//! therefore accepts one set of sites per model, in any run, and one model per round.

use super::key_folder::{KeyFileError, folder};
use platform::files;
use proto::digest::Digest;
use std::{
    fs,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

/// Number of most recent commitments to remember. An evaluation makes two.
const ENTRIES_MAX: usize = 8_192;
const ENTRY_BYTES: usize = 64;

/// Returns the subject of trees or of a regression, which is the same while they are fitted and after their export.
pub(super) fn fitted_subject(dataset: &str, fingerprint: u64) -> String {
    format!("fitted {dataset} {fingerprint}")
}

/// A file of commitments, each with the digest of its subject and of the choice that was made.
#[derive(Debug)]
pub(super) struct EvaluatedModels(PathBuf);

impl EvaluatedModels {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self(folder(state_dir).join("evaluated"))
    }

    /// Durably stores pairs of a subject and a choice. Stores nothing and returns false if a subject has another choice.
    pub(super) fn commit(&self, commitments: &[[String; 2]]) -> Result<bool, KeyFileError> {
        let mut bytes = match fs::read(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Ok(bytes) if bytes.is_empty() || !bytes.len().is_multiple_of(ENTRY_BYTES) => Err(io::Error::new(
                ErrorKind::InvalidData,
                "the file is truncated; restore it, or remove it to allow new sums for earlier models",
            )),
            read => read,
        }
        .map_err(KeyFileError::at(&self.0))?;
        for commitment in commitments {
            let [subject, choice] = commitment.each_ref().map(|text| Digest::hash(text.as_bytes()).0);
            match bytes.chunks(ENTRY_BYTES).find_map(|entry| entry.strip_prefix(&subject)) {
                Some(known) if known != choice => return Ok(false),
                Some(_) => {}
                None => bytes.extend([subject, choice].as_flattened()),
            }
        }
        let newest = &bytes[bytes.len().saturating_sub(ENTRIES_MAX * ENTRY_BYTES)..];
        files::replace_file(&self.0, files::SECRET, |out| out.write_all(newest))
            .map_err(KeyFileError::at(&self.0))?;
        Ok(true)
    }
}
