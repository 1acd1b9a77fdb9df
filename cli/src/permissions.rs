//! Explains a permission error in a state folder by naming the folder's owner and the process's user.
//!
//! The usual cause is a bind mount that the container engine created for root, or a first start with `sudo`.

use crate::exit::{CommandError, FailureCode};
use rustix::{
    fs::{Access, AtFlags, CWD, accessat},
    io::Errno,
    process::{getegid, geteuid},
};
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// How deep a state folder is searched for an entry that the process cannot use.
const SEARCH_DEPTH: usize = 3;

/// Adds the owner, the user and the fix to a permission error about `folder`. Returns any other error unchanged.
pub(crate) fn explain(error: CommandError, folder: &Path) -> CommandError {
    // The daemons' errors carry the operating system's error only as text.
    let is_denied = |errno: Errno| error.message.contains(&format!("(os error {})", errno.raw_os_error()));
    let is_relevant = (is_denied(Errno::ACCESS) || is_denied(Errno::PERM))
        && error.message.contains(folder.to_string_lossy().as_ref());
    let Some(advice) = is_relevant.then(|| advice(folder)).flatten() else { return error };
    // A restart cannot help, and service managers know that from the exit code.
    let code = if error.code == FailureCode::Internal { FailureCode::Usage } else { error.code };
    CommandError::new(code, format!("{}; {advice}", error.message))
}

/// Describes why this process cannot write to `folder`, or returns `None` if permissions are not the reason.
pub(crate) fn advice(folder: &Path) -> Option<String> {
    let folder = std::path::absolute(folder).ok()?;
    let existing = folder.ancestors().find(|place| place.exists())?;
    let obstacle = find_obstacle(existing, if existing == folder { SEARCH_DEPTH } else { 0 })?;
    let metadata = fs::metadata(&obstacle).ok()?;
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let fix = if metadata.uid() == user {
        format!("give the owner access with `chmod u+rwX {}`", quoted(&obstacle))
    } else if obstacle.starts_with(&folder) {
        format!("run `chown -R {user}:{group} {}` as root, or run the process as the owner", quoted(&folder))
    } else {
        // Never suggest changing the owner of a parent, which may be a system folder.
        let folder = quoted(&folder);
        format!("run `install -d -o {user} -g {group} {folder}` as root, and let this user enter its parents")
    };
    Some(format!(
        "{} belongs to user {} and group {} with mode {:o}, and this process runs as user {user} and group \
         {group}; {fix}. For a container, do this to the mounted folder on the host, or use a named volume",
        obstacle.display(),
        metadata.uid(),
        metadata.gid(),
        metadata.mode() & 0o7777,
    ))
}

/// Returns `path` or an entry at most `depth` levels below it that this process may not read and write.
fn find_obstacle(path: &Path, depth: usize) -> Option<PathBuf> {
    let enter = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
    let allowed = accessat(CWD, path, Access::READ_OK | Access::WRITE_OK | enter, AtFlags::EACCESS);
    if matches!(allowed, Err(Errno::ACCESS | Errno::PERM)) {
        return Some(path.to_owned());
    }
    let depth = depth.checked_sub(1)?;
    let entries = fs::read_dir(path).ok()?.flatten();
    entries
        .filter(|entry| entry.file_name() != "lost+found")
        .find_map(|entry| find_obstacle(&entry.path(), depth))
}

/// Quotes a path for a shell command.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}
