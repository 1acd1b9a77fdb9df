//! Erasure of files that hold secrets, so that they cannot be recovered from the disk later.

use crate::files::{folder_of, sync_folder};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

/// Extension given to a file during erasure, so that a partly overwritten file is never read as a valid
/// secret.
const ERASED: &str = "erased";

/// Overwrites a file with zeros and removes it durably. A missing file is not an error. Storage that does not
/// write in place may keep a copy for some time.
///
/// # Errors
/// Fails if the file cannot be renamed, written or removed.
pub fn erase_file(path: &Path) -> io::Result<()> {
    let mut away = path.as_os_str().to_owned();
    away.push(".");
    away.push(ERASED);
    let away = PathBuf::from(away);
    match crate::fs::rename(path, &away) {
        Err(error) if error.kind() == ErrorKind::NotFound => return finish(&away),
        renamed => renamed?,
    }
    sync_folder(folder_of(path))?;
    finish(&away)
}

/// Completes any erasures in `folder` that a crash interrupted.
///
/// # Errors
/// Fails if the folder cannot be read or a file cannot be removed.
pub fn finish_erasing(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == ERASED) {
            finish(&path)?;
        }
    }
    Ok(())
}

fn finish(away: &Path) -> io::Result<()> {
    let mut file = match File::options().write(true).open(away) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    let length = usize::try_from(file.metadata()?.len()).unwrap_or_default();
    file.write_all(&vec![0; length])?;
    file.sync_all()?;
    fs::remove_file(away)?;
    sync_folder(folder_of(away))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_gone_and_its_bytes_are_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let (path, linked) = (folder.path().join("run.key"), folder.path().join("linked"));
        fs::write(&path, "secret").unwrap();
        fs::hard_link(&path, &linked).unwrap();
        erase_file(&path).unwrap();
        erase_file(&path).unwrap();
        assert_eq!((path.exists(), fs::read(&linked).unwrap()), (false, vec![0; 6]));
    }

    #[test]
    fn an_interrupted_erasure_is_completed() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["a.erased", "b.key"] {
            fs::write(folder.path().join(name), "secret").unwrap();
        }
        finish_erasing(folder.path()).unwrap();
        let names: Vec<_> =
            fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["b.key"]);
    }
}
