//! Explains a permission error in a state folder by naming the folder's owner and the process's user.
//!
//! The usual cause is a bind mount that the container engine created for root, or a first start with `sudo`.

use causes::{CommandError, FailureCode};
use platform::access::{advice, mentions_denial};
use std::path::Path;

/// Adds the owner, the user and the fix to a permission error about `folder`. Returns any other error unchanged.
pub(crate) fn explain(error: CommandError, folder: &Path) -> CommandError {
    // The daemons' errors carry the operating system's error only as text.
    // Allowed text match: a path, and the operating system's error.
    let is_relevant =
        mentions_denial(&error.message) && error.message.contains(folder.to_string_lossy().as_ref());
    let Some(advice) = is_relevant.then(|| advice(folder)).flatten() else { return error };
    // A restart cannot help, and service managers know that from the exit code.
    let code = if error.code == FailureCode::Internal { FailureCode::Usage } else { error.code };
    CommandError::new(code, format!("{}; {advice}", error.message))
}
