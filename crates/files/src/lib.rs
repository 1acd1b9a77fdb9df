//! Files that a crash leaves whole: the old one or the new one, never a part.
//!
//! The content goes into a neighbour, which is synced and renamed. A rename is durable once the folder is synced, too.
//! Some file systems (SMB, FUSE, 9p) cannot sync a folder and answer EINVAL or ENOTSUP. The file itself is synced there
//! as everywhere, so that answer is no failure.

mod erase;
mod text;

pub use erase::{erase_file, finish_erasing};
pub use text::{read_settings, read_text, refuse_large};

use rustix::io::Errno;
use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};
use tempfile::NamedTempFile;

/// Mode of a file for everybody whom the process's umask lets read it.
pub const SHARED: u32 = 0o666;
/// Mode of a file that holds a secret: for its owner alone.
pub const SECRET: u32 = 0o600;

/// Beginning of a neighbour's name.
const NEIGHBOUR: &str = ".starling-";
/// Extension of a folder that is being removed.
const REMOVED: &str = "removed";
const BUFFER_BYTES: usize = 1 << 20;

/// Puts a new file of this mode in the place of `path`, durably, or leaves what is there.
///
/// # Errors
/// If it cannot be written, or `write` fails.
pub fn replace_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<()> {
    neighbour(path, mode, write)?.persist(path).map_err(|error| error.error)?;
    sync_folder(folder_of(path))
}

/// Writes a file as [`replace_file`] does where there is none.
///
/// # Errors
/// If there is one already, it cannot be written, or `write` fails.
pub fn create_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<()> {
    neighbour(path, mode, write)?.persist_noclobber(path).map_err(|error| error.error)?;
    sync_folder(folder_of(path))
}

/// Makes names durable that were made, changed or removed in a folder, where its file system can do that.
///
/// # Errors
/// If the folder cannot be opened, or its disk fails.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    File::open(folder)?.sync_all().or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::INVAL | Errno::NOTSUP) => Ok(()),
        _ => Err(error),
    })
}

/// Removes what crashes have left half written in a folder. Only for whoever alone writes files there.
///
/// # Errors
/// If the folder cannot be read or changed; one that does not exist is in order.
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

/// Tells whether a name is that of a file which is being written, or which a crash has left half written.
pub fn is_partial(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(NEIGHBOUR.as_bytes())
}

/// Removes a folder so that a crash leaves all of it under its name, or nothing. The next call removes what is left
/// under another one.
///
/// # Errors
/// Fails if the folder cannot be renamed or removed; one that does not exist is in order.
pub fn remove_folder(folder: &Path) -> io::Result<()> {
    let away = folder.with_added_extension(REMOVED);
    let unless_absent = |done: io::Result<()>| match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done,
    };
    unless_absent(fs::remove_dir_all(&away))?;
    let renamed = fs::rename(folder, &away).and_then(|()| sync_folder(folder_of(folder)));
    unless_absent(renamed.and_then(|()| fs::remove_dir_all(&away)))
}

fn folder_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Writes the content beside its place; removed when it is dropped.
fn neighbour(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> io::Result<NamedTempFile> {
    let open = |path: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let neighbour = tempfile::Builder::new().prefix(NEIGHBOUR).make_in(folder_of(path), open)?;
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
    fn a_folder_is_removed_with_what_a_crash_left_of_an_earlier_one() {
        let parent = tempfile::tempdir().unwrap();
        for name in ["state/store", "state.removed/store", "other"] {
            fs::create_dir_all(parent.path().join(name)).unwrap();
        }
        remove_folder(&parent.path().join("state")).unwrap();
        remove_folder(&parent.path().join("state")).unwrap();
        assert_eq!(names(parent.path()), ["other"]);
    }

    #[test]
    fn a_secret_is_for_its_owner_whatever_was_there() {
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
    fn what_a_crash_left_is_removed_and_nothing_else() {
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

    /// Folders of /proc answer EINVAL.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_folder_that_cannot_be_synced_is_passed_over() {
        let folder = Path::new("/proc/self");
        let refused = File::open(folder).unwrap().sync_all().unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
        sync_folder(folder).unwrap();
    }
}
