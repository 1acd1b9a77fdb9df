//! Reads and writes result files, with errors that name the file.

use causes::{CommandError, FailureCode};
use platform::files;
use std::{
    io::{ErrorKind, Write},
    path::Path,
};

/// Creates or replaces a file atomically.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CommandError> {
    files::replace_file(path, files::SHARED, |out| out.write_all(bytes)).map_err(|error| {
        CommandError::new(FailureCode::Create, format!("cannot write {}: {error}", path.display()))
    })
}

/// Reads a UTF-8 file.
pub(crate) fn read_text(path: &Path) -> Result<String, CommandError> {
    files::read_text(path).map_err(|error| {
        let is_invalid = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge);
        let kind = if is_invalid { FailureCode::Usage } else { FailureCode::NotFound };
        CommandError::new(kind, format!("cannot read {}: {error}", path.display()))
    })
}
