//! Keeps received code as `code/archives/DIGEST.txt` in the state directory. Nothing here unpacks or executes it.

use super::{folder, newest_first};
use crate::{Config, config::policy::code::CodePolicy, consent};
use bundle::Bundle;
use platform::files;
use std::{error::Error, fs, io::Write, path::PathBuf};

/// The most archives that are kept although no request or decision names them.
const UNREFERENCED_MAX: usize = 64;

fn file(config: &Config, digest: &str) -> PathBuf {
    folder(config, "archives").join(format!("{digest}.txt"))
}

pub(super) fn contains(config: &Config, digest: &str) -> bool {
    file(config, digest).is_file()
}

/// Reads an archive and verifies its digest. The error names no path.
pub(super) fn load(config: &Config, digest: &str) -> Result<Bundle, String> {
    let bundle = fs::read(file(config, digest)).ok().and_then(|bytes| Bundle::from_bytes(&bytes).ok());
    bundle.filter(|bundle| bundle.digest() == digest).ok_or_else(|| {
        format!(
            "the stored code {digest} is missing or damaged; the worker receives it again when it reconnects"
        )
    })
}

/// Validates and stores an archive from the coordinator, if the owner has opted in.
pub fn receive(config: &Config, archive: &[u8]) {
    if CodePolicy::from_config(config).is_some()
        && let Err(error) = save(config, archive)
    {
        tracing::warn!(%error, "delivered code cannot be stored");
    }
}

fn save(config: &Config, archive: &[u8]) -> Result<(), Box<dyn Error>> {
    let bundle = Bundle::from_bytes(archive)?;
    let (archives, path) = (folder(config, "archives"), file(config, bundle.digest()));
    if fs::read(&path).is_ok_and(|stored| stored == archive) {
        return Ok(());
    }
    fs::create_dir_all(&archives)?;
    files::replace_file(&path, files::SECRET, |out| out.write_all(archive))?;
    let referenced: Vec<PathBuf> =
        consent::referenced_code(config)?.iter().map(|digest| file(config, digest)).collect();
    let unreferenced = newest_first(&archives).into_iter().filter(|file| !referenced.contains(file));
    Ok(unreferenced.skip(UNREFERENCED_MAX).try_for_each(fs::remove_file)?)
}
