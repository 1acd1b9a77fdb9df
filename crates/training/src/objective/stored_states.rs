//! Stores a custom model's state on disk, so that its optimiser and schedule survive a restart of the worker.
//!
//! A run's folder has the files `FINGERPRINT-ROUND`. It keeps the last two, because a worker that stops before its upload
//! is accepted must repeat that round from the state before it.

use super::SavedModelState;
use platform::files;
use spec::RunSpec;
use std::{
    fs::{self, File},
    io::{self, Seek},
    path::{Path, PathBuf},
};

/// The stored states of one run.
#[derive(Debug)]
pub(super) struct StoredStates {
    folder: PathBuf,
    /// Distinguishes runs that reuse an id.
    prefix: String,
}

impl StoredStates {
    pub(super) fn new(parent: &Path, run: &str, spec: &RunSpec) -> Self {
        let model = spec.external().map(|model| (&model.name, &model.options));
        let identity = serde_json::json!([model, spec.data.name, spec.seed]).to_string();
        Self {
            folder: parent.join(run),
            prefix: format!("{}-", &blake3::hash(identity.as_bytes()).to_hex()[..16]),
        }
    }

    /// Returns the newest state that an earlier round left.
    pub(super) fn load_before(&self, round: u64) -> io::Result<Option<SavedModelState>> {
        let Some(path) = self.newest_before(round)? else { return Ok(None) };
        let state = SavedModelState::new()?;
        io::copy(&mut File::open(path)?, &mut state.file())?;
        Ok(Some(state))
    }

    /// Stores the state after a round, and removes all others but the one before it.
    pub(super) fn save(&self, round: u64, state: &SavedModelState) -> io::Result<()> {
        platform::access::create_private_folder(&self.folder)?;
        let (path, previous) =
            (self.folder.join(format!("{}{round}", self.prefix)), self.newest_before(round)?);
        state.file().rewind()?;
        files::replace_file(&path, files::SECRET, |out| io::copy(&mut state.file(), out).map(drop))?;
        self.files()?
            .into_iter()
            .filter(|file| *file != path && Some(file) != previous.as_ref())
            .try_for_each(fs::remove_file)
    }

    fn newest_before(&self, round: u64) -> io::Result<Option<PathBuf>> {
        let numbered = self.files()?.into_iter().filter_map(|path| {
            let stored: u64 = path.file_name()?.to_str()?.strip_prefix(&self.prefix)?.parse().ok()?;
            (stored < round).then_some((stored, path))
        });
        Ok(numbered.max().map(|(_, path)| path))
    }

    fn files(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| entry.map(|entry| entry.path())).collect(),
        }
    }
}
