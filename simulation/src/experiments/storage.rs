//! Reads and writes result files, with errors that name the file.

use crate::experiments::{ExperimentError, FailureKind};
use platform::files;
use std::{
    io::{ErrorKind, Write},
    path::Path,
};

/// Creates or replaces a file atomically.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), ExperimentError> {
    files::replace_file(path, files::SHARED, |out| out.write_all(bytes)).map_err(|error| {
        ExperimentError::new(FailureKind::Create, format!("cannot write {}: {error}", path.display()))
    })
}

/// Reads a UTF-8 file.
pub(crate) fn read_text(path: &Path) -> Result<String, ExperimentError> {
    files::read_text(path).map_err(|error| {
        let is_invalid = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge);
        let kind = if is_invalid { FailureKind::Usage } else { FailureKind::NotFound };
        ExperimentError::new(kind, format!("cannot read {}: {error}", path.display()))
    })
}
