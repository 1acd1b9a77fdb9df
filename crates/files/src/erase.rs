//! Removal of secrets, for whoever takes the disk later.

use crate::{folder_of, sync_folder};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

/// Extension of a file that is being erased: nobody takes what is left of it for a secret.
const ERASED: &str = "erased";

/// Removes a file durably, after its bytes were overwritten. Disks that write elsewhere keep a copy for some time. One
/// that does not exist is in order.
///
/// # Errors
/// If it cannot be renamed, written or removed.
pub fn erase_file(path: &Path) -> io::Result<()> {
    let mut away = path.as_os_str().to_owned();
    away.push(".");
    away.push(ERASED);
    let away = PathBuf::from(away);
    match fs::rename(path, &away) {
        Err(error) if error.kind() == ErrorKind::NotFound => return finish(&away),
        renamed => renamed?,
    }
    sync_folder(folder_of(path))?;
    finish(&away)
}

/// Finishes what a crash has interrupted in a folder.
///
/// # Errors
/// If the folder cannot be read, or a file not be removed.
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
    fn what_a_crash_interrupted_is_finished() {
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
