//! Atomic, durable file operations. After a crash, a file has either its old or its new content.
//!
//! The content is written to a temporary file in the same folder, which is synced and renamed. The folder is
//! then synced to make the rename durable. Some file systems (SMB, FUSE, 9p) cannot sync a folder and return
//! EINVAL or ENOTSUP. These errors are ignored, because the file itself has still been synced.

mod erase;
mod text;

pub use erase::{erase_file, finish_erasing};
pub use text::{read_settings, read_text, refuse_large};

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufWriter, ErrorKind, Write},
    path::Path,
};
use tempfile::NamedTempFile;

/// File mode for ordinary files, restricted only by the process's umask.
pub const SHARED: u32 = 0o666;
/// File mode for secrets, which only the owner can read and write. On Windows it gives an access control list.
pub const SECRET: u32 = 0o600;

/// Prefix of temporary file names.
const TEMPORARY_PREFIX: &str = ".starling-";
/// Extension of a folder that is being removed.
const REMOVED: &str = "removed";
const BUFFER_BYTES: usize = 1 << 20;

/// Atomically and durably replaces `path` with a new file of the given `mode`. If writing fails, the old file
/// is kept.
///
/// # Errors
/// Fails if the file cannot be written or `write` fails.
pub fn replace_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<()> {
    let mut temporary = write_temporary(path, mode, write)?.into_temp_path();
    crate::fs::rename(&temporary, path)?;
    temporary.disable_cleanup(true);
    sync_folder(folder_of(path))
}

/// Creates a file like [`replace_file`], but never overwrites an existing one.
///
/// # Errors
/// Fails if the file already exists, cannot be written, or `write` fails.
pub fn create_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<()> {
    write_temporary(path, mode, write)?.persist_noclobber(path).map_err(|error| error.error)?;
    sync_folder(folder_of(path))
}

/// Syncs `folder` so that file creations, renames and removals in it are durable, if the file system supports
/// this.
///
/// # Errors
/// Fails if the folder cannot be opened or synced.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    crate::fs::sync_folder(folder)
}

/// Removes temporary files that crashes left in `folder`. The caller must be the folder's only writer.
///
/// # Errors
/// Fails if the folder cannot be read or changed. A missing folder is not an error.
pub fn remove_partial(folder: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if is_partial(&entry.file_name()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns whether `name` is a temporary file, either still being written or left by a crash.
pub fn is_partial(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(TEMPORARY_PREFIX.as_bytes())
}

/// Removes a folder atomically by renaming it first. After a crash, it is either intact or gone, and the next
/// call cleans up the renamed remains.
///
/// # Errors
/// Fails if the folder cannot be renamed or removed. A missing folder is not an error.
pub fn remove_folder(folder: &Path) -> io::Result<()> {
    let away = folder.with_added_extension(REMOVED);
    let unless_absent = |done: io::Result<()>| match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done,
    };
    unless_absent(fs::remove_dir_all(&away))?;
    let renamed = crate::fs::rename(folder, &away).and_then(|()| sync_folder(folder_of(folder)));
    unless_absent(renamed.and_then(|()| fs::remove_dir_all(&away)))
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Writes and syncs a temporary file next to `path`. The file is removed when the result is dropped.
fn write_temporary(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<NamedTempFile> {
    let open = |path: &Path| crate::access::create_new(path, mode);
    let neighbour = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(folder_of(path), open)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, neighbour.as_file());
    write(&mut out)?;
    out.flush()?;
    neighbour.as_file().sync_all()?;
    drop(out);
    Ok(neighbour)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn a_write_that_fails_leaves_the_old_file_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        replace_file(&path, SECRET, |out| out.write_all(b"old")).unwrap();
        let failed = replace_file(&path, SECRET, |out| {
            out.write_all(b"half")?;
            Err(io::Error::other("the disk is full"))
        });
        assert_eq!(failed.unwrap_err().to_string(), "the disk is full");
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(names(folder.path()), ["key"]);
    }

    #[test]
    fn removing_a_folder_also_removes_crash_leftovers() {
        let parent = tempfile::tempdir().unwrap();
        for name in ["state/store", "state.removed/store", "other"] {
            fs::create_dir_all(parent.path().join(name)).unwrap();
        }
        remove_folder(&parent.path().join("state")).unwrap();
        remove_folder(&parent.path().join("state")).unwrap();
        assert_eq!(names(parent.path()), ["other"]);
    }

    #[test]
    fn a_secret_file_is_owner_only_regardless_of_earlier_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        fs::write(&path, "public").unwrap();
        replace_file(&path, SECRET, |out| out.write_all(b"secret")).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_file_is_created_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model");
        create_file(&path, SHARED, |out| out.write_all(b"first")).unwrap();
        let again = create_file(&path, SHARED, |out| out.write_all(b"second")).unwrap_err();
        assert_eq!(again.kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
    }

    #[test]
    fn cleanup_removes_only_crash_leftovers() {
        let folder = tempfile::tempdir().unwrap();
        for name in [".starling-1a2b3c", ".hidden", "state"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        remove_partial(folder.path()).unwrap();
        let mut left = names(folder.path());
        left.sort();
        assert_eq!(left, [".hidden", "state"]);
        remove_partial(&folder.path().join("none")).unwrap();
    }
}
