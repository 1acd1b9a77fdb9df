//! A disk cache of compiled kernels, so that each machine compiles them only once.
//!
//! A file is named by the hash of all compilation inputs, and starts with the hash of its content. An
//! unreadable or corrupt file is recompiled. A failure to write is only a warning.

use super::device::DeviceError;
use platform::files;
use std::{
    io::Write,
    path::{Path, PathBuf},
};

/// Bytes of a digest.
const DIGEST: usize = blake3::OUT_LEN;

/// Returns `starling/kernels` in the user's cache folder, if there is one.
pub fn default_folder() -> Option<PathBuf> {
    platform::system::cache_folder().map(|base| base.join("starling").join("kernels"))
}

/// Returns the cache file name for the compilation inputs `parts`.
pub(super) fn key(name: &str, parts: &[&str]) -> String {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part.as_bytes());
    }
    format!("{name}-{}.cubin", &hasher.finalize().to_hex()[..32])
}

/// Returns the code cached in `folder` under `key`, or compiles and caches it.
///
/// # Errors
/// If `compile` fails.
pub(super) fn cached(
    folder: Option<&Path>,
    key: &str,
    compile: impl FnOnce() -> Result<Vec<u8>, DeviceError>,
) -> Result<Vec<u8>, DeviceError> {
    let Some(folder) = folder else { return compile() };
    let path = folder.join(key);
    if let Ok(file) = std::fs::read(&path) {
        if let Some((digest, code)) = file.split_at_checked(DIGEST)
            && blake3::hash(code).as_bytes() == digest
        {
            return Ok(code.to_vec());
        }
        tracing::warn!(file = %path.display(), "the kernel cache file is corrupt; recompiling");
    }
    let code = compile()?;
    if let Err(error) = write(folder, &path, &code) {
        tracing::warn!(folder = %folder.display(), %error, "cannot cache the compiled kernels");
    }
    Ok(code)
}

fn write(folder: &Path, path: &Path, code: &[u8]) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    files::replace_file(path, files::SHARED, |file| {
        file.write_all(&[blake3::hash(code).as_bytes(), code].concat())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn kernels_are_compiled_once_and_again_where_the_file_is_damaged() {
        let folder = tempfile::tempdir().unwrap();
        let inside = folder.path().join("a/b");
        let runs = Cell::new(0);
        let get = |key: &str| {
            let compile = || {
                runs.set(runs.get() + 1);
                Ok(vec![7; 100])
            };
            assert_eq!(cached(Some(&inside), key, compile).unwrap(), [7; 100]);
            runs.get()
        };
        let [one, two] = ["9.0", "8.0"].map(|of| key("vectors", &["source", of]));
        assert_ne!(one, two);
        assert_ne!(key("v", &["ab", "c"]), key("v", &["a", "bc"]));
        assert_eq!((get(&one), get(&one), get(&two), get(&one)), (1, 1, 2, 2));
        let path = inside.join(&one);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!((get(&one), get(&one)), (3, 3));
        std::fs::write(&path, [1, 2]).unwrap();
        assert_eq!((get(&one), get(&one)), (4, 4));
        assert_eq!(std::fs::read_dir(&inside).unwrap().count(), 2, "drafts are renamed");
    }

    #[test]
    fn an_unwritable_cache_folder_is_not_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(cached(Some(file.path()), "k", || Ok(vec![1])).unwrap(), [1]);
        let refused = DeviceError::Compiler("no".into());
        assert_eq!(cached(None, "k", || Err(refused.clone())), Err(refused));
    }
}
