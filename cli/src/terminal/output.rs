//! Prints output and writes files without panicking. A closed pipe ends the command quietly, and files are
//! replaced atomically.

use causes::{CommandError, FailureCode};
use platform::files;
use std::{
    fmt::Display,
    fs::File,
    io::{BufWriter, ErrorKind, IsTerminal, Write},
    path::Path,
};

/// Escapes all control characters except line feeds and tabs, so that text from a file cannot control a terminal.
fn printable(text: &str) -> String {
    let escape_line =
        |line: &str| line.split('\t').map(spec::escape_control_characters).collect::<Vec<_>>().join("\t");
    text.split('\n').map(escape_line).collect::<Vec<_>>().join("\n")
}

/// Prints one line to stdout. Control characters are escaped on a terminal, but data for a pipe or file stay as they are.
pub(crate) fn line(text: impl Display) -> Result<(), CommandError> {
    let mut out = std::io::stdout().lock();
    let written = if out.is_terminal() {
        writeln!(out, "{}", printable(&text.to_string()))
    } else {
        writeln!(out, "{text}")
    };
    written.map_err(|error| match error.kind() {
        // A closed pipe, as in `starling run list | head`, needs no error message.
        ErrorKind::BrokenPipe => CommandError::new(FailureCode::ClosedPipe, ""),
        _ => CommandError::internal(format!("cannot write to stdout: {error}")),
    })
}

/// Prints one diagnostic line to stderr.
pub(crate) fn note(text: impl Display) {
    // Ignore errors, because the user may have closed stderr on purpose.
    let _ = writeln!(std::io::stderr().lock(), "{}", printable(&text.to_string()));
}

/// Prints a question to stderr, without a line break.
pub(crate) fn prompt(text: &str) {
    let _ = write!(std::io::stderr().lock(), "{}", printable(text));
}

/// Writes a file atomically. Fails if it exists, unless `replace` is true.
pub(crate) fn write_file(path: &Path, replace: bool, bytes: &[&[u8]]) -> Result<(), CommandError> {
    refuse_existing(path, replace)?;
    let write = |out: &mut BufWriter<&File>| bytes.iter().try_for_each(|part| out.write_all(part));
    let written = if replace {
        files::replace_file(path, files::SHARED, write)
    } else {
        files::create_file(path, files::SHARED, write)
    };
    written.map_err(|error| write_failure(path, &error))
}

/// Replaces a file atomically, with one that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) -> Result<(), CommandError> {
    files::replace_file(path, files::SECRET, |out| out.write_all(text.as_bytes()))
        .map_err(|error| write_failure(path, &error))
}

fn write_failure(path: &Path, error: &std::io::Error) -> CommandError {
    let absent = path.parent().filter(|folder| !folder.as_os_str().is_empty() && !folder.exists());
    let cause = match absent {
        Some(folder) if error.kind() == ErrorKind::NotFound => {
            format!("the folder {} does not exist; create it first", folder.display())
        }
        _ => error.to_string(),
    };
    CommandError::new(FailureCode::Create, format!("cannot write {}: {cause}", path.display()))
}

/// Fails early, before minutes of work, when a file would be overwritten or `path` cannot be one.
pub(crate) fn refuse_existing(path: &Path, replace: bool) -> Result<(), CommandError> {
    let problem = if path.is_dir() || path.to_string_lossy().ends_with(std::path::is_separator) {
        "is a folder; give the name of a file"
    } else if !path.exists() {
        return Ok(());
    } else if !path.is_file() || path.parent() == Some(Path::new("/dev")) {
        // Files are replaced by renaming, which would delete a pipe, a device or the link /dev/stdout.
        "is not a regular file; give the name of one"
    } else if replace {
        return Ok(());
    } else {
        "exists already; use --force to replace it, or another name"
    };
    Err(CommandError::new(FailureCode::Create, format!("{} {problem}", path.display())))
}

/// Fails if `path` exists. Files with secrets are never overwritten, even with a flag.
pub(crate) fn refuse_existing_secret(path: &Path) -> Result<(), CommandError> {
    if path.exists() {
        let text = format!(
            "{} exists already; remove it if it is no longer needed, or choose another name",
            path.display()
        );
        return Err(CommandError::new(FailureCode::Create, text));
    }
    Ok(())
}

/// Reads a text file given by the user.
pub(crate) fn read_text(path: &Path) -> Result<String, CommandError> {
    files::read_text(path).map_err(|error| read_failure(path, &error))
}

/// Reads a settings file given by the user, who may have named a different kind of file by mistake.
pub(crate) fn read_settings(path: &Path) -> Result<String, CommandError> {
    files::read_settings(path).map_err(|error| read_failure(path, &error))
}

fn read_failure(path: &Path, error: &std::io::Error) -> CommandError {
    let is_wrong = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge);
    let code = if is_wrong { FailureCode::Usage } else { FailureCode::NotFound };
    CommandError::new(code, format!("cannot read {}: {error}", path.display()))
}

/// Warns if the file's extension is one of `others` although the file is written as `format`.
pub(crate) fn warn_on_extension_mismatch(file: &Path, format: &str, others: &[&str]) {
    if file.extension().is_some_and(|ending| others.iter().any(|other| ending.eq_ignore_ascii_case(other))) {
        note(format!("warning: {} is written as {format}, regardless of its extension", file.display()));
    }
}

/// Warns if the extension of a model file names another format than safetensors.
pub(crate) fn warn_unless_safetensors(file: &Path) {
    let others =
        "pt pth ckpt bin pkl pickle joblib h5 hdf5 keras pb tflite gguf npy npz pmml rds json csv txt zip";
    warn_on_extension_mismatch(file, "safetensors", &others.split(' ').collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_only_when_asked() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model");
        write_file(&path, false, &[b"one", b" two"]).unwrap();
        assert_eq!(read_text(&path).unwrap(), "one two");
        let refused = write_file(&path, false, &[b"three"]).unwrap_err();
        assert_eq!(refused.code, FailureCode::Create);
        assert!(refused.message.contains("--force"), "{refused}");
        write_file(&path, true, &[b"three"]).unwrap();
        assert_eq!(read_text(&path).unwrap(), "three");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn layout_is_kept_and_terminal_commands_are_escaped() {
        assert_eq!(printable("a\tb\n\u{1b}[2J\r"), "a\tb\n\\u{1b}[2J\\r");
    }

    #[test]
    fn a_missing_folder_is_named() {
        let refused = write_file(Path::new("no/such/folder/x"), false, &[b""]).unwrap_err();
        assert!(refused.message.contains("no/such/folder/x"), "{refused}");
        assert_eq!(read_text(Path::new("no/such")).unwrap_err().code, FailureCode::NotFound);
    }
}
