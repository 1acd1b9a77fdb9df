//! Who may use a file: modes and owners on Unix, and access control lists on Windows.
//!
//! A `mode` is a Unix mode. On Windows, a mode without bits for the group and for others gives a list that admits only
//! this account, the system and the administrators. With any other mode, a file inherits its folder's list.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod native;

use std::{fs::File, io, path::Path};

/// Creates a file for writing, and fails if it exists. It has its permissions from the first moment.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    native::create_new(path, mode)
}

/// Opens a file for reading and appending. `mode` applies if the file has to be created.
pub fn open_for_appending(path: &Path, mode: u32) -> io::Result<File> {
    native::open_for_appending(path, mode)
}

/// Creates a folder and its missing parents, which only this user can enter. Existing folders are left unchanged.
pub fn create_private_folder(path: &Path) -> io::Result<()> {
    native::create_private_folder(path)
}

/// Sets the mode of a file or a folder. Windows can only mark a file as read-only.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    native::set_mode(path, mode)
}

/// Gives a private file from [`create_new`] the permissions of `original`, and on Unix also its owner.
pub fn copy_permissions(original: &Path, file: &File) -> io::Result<()> {
    native::copy_permissions(original, file)
}

/// Lets the owner of `folder` use a private file from [`create_new`].
///
/// A site's owner may run a command as root or as an administrator, and the worker's account must read what it writes.
/// Any other user fails, but is writing to their own folder, so callers ignore the error.
pub fn give_file_to_owner(file: &File, folder: &Path) -> io::Result<()> {
    native::give_file_to_owner(file, folder)
}

/// Like [`give_file_to_owner`], for a file or a folder that is not open.
pub fn give_path_to_owner(path: &Path, folder: &Path) -> io::Result<()> {
    native::give_path_to_owner(path, folder)
}

/// Why a file is not private.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exposure {
    /// The file's permission bits and its group, on Unix.
    pub mode_and_group: Option<(u32, u32)>,
    /// Who else has access, and the command that prevents it.
    pub description: String,
}

/// Returns why other users can read or replace a key file, or `None` if they cannot.
pub fn exposure(path: &Path) -> io::Result<Option<Exposure>> {
    native::exposure(path)
}

/// Returns whether an error message quotes the system's error for a lack of permission.
pub fn mentions_denial(message: &str) -> bool {
    // Allowed text match: the text of the operating system's error.
    native::DENIED.iter().any(|code| message.contains(&format!("(os error {code})")))
}

/// Explains why this process cannot write to `folder`, and how to allow it. Returns `None` if permissions are not the
/// reason.
pub fn advice(folder: &Path) -> Option<String> {
    native::advice(&std::path::absolute(folder).ok()?)
}

/// Names the account of this process, and on Unix also the one that `sudo` was run from.
pub fn account() -> String {
    native::account()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Lets every user of the machine read a file.
    fn publish(path: &Path) {
        #[cfg(unix)]
        set_mode(path, 0o644).unwrap();
        #[cfg(windows)]
        native::admit_everyone(path).unwrap();
    }

    #[test]
    fn a_private_file_passes_the_check_until_it_is_published() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("state/keys");
        create_private_folder(&inner).unwrap();
        create_private_folder(&inner).unwrap();
        let [key, log] = ["key", "log"].map(|name| folder.path().join(name));
        drop((create_new(&key, 0o600).unwrap(), open_for_appending(&log, 0o600).unwrap()));
        assert_eq!(create_new(&key, 0o600).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        for path in [&key, &log, &inner] {
            assert_eq!(exposure(path).unwrap(), None, "{}", path.display());
        }
        publish(&key);
        let description = exposure(&key).unwrap().unwrap().description;
        assert!(description.contains(if cfg!(windows) { "icacls" } else { "chmod 600" }), "{description}");
    }

    #[test]
    fn a_replacement_gets_the_permissions_of_its_original() {
        let scratch = tempfile::tempdir().unwrap();
        // The folder is private because Wine adds its entries to a new list, even if that list is protected.
        let folder = scratch.path().join("state");
        create_private_folder(&folder).unwrap();
        let [original, copy] = ["original", "copy"].map(|name| folder.join(name));
        fs::write(&original, "").unwrap();
        publish(&original);
        let file = create_new(&copy, 0o600).unwrap();
        give_file_to_owner(&file, &folder).unwrap();
        assert_eq!(exposure(&copy).unwrap(), None);
        copy_permissions(&original, &file).unwrap();
        assert!(exposure(&copy).unwrap().is_some());
    }

    #[test]
    fn a_usable_folder_needs_no_advice() {
        assert_eq!(advice(&tempfile::tempdir().unwrap().path().join("new")), None);
        assert!(!account().is_empty());
    }
}
