//! Printing and writing files without panics: a closed pipe ends a command quietly, and a file is
//! either the old one or the whole new one.

use crate::exit::{Code, Failure};
use std::{
    fmt::Display,
    fs::File,
    io::{BufWriter, ErrorKind, Write},
    path::Path,
};

/// One line on stdout.
pub(crate) fn line(text: impl Display) -> Result<(), Failure> {
    writeln!(std::io::stdout().lock(), "{text}").map_err(|error| match error.kind() {
        // `starling run list | head` is no mistake worth a message.
        ErrorKind::BrokenPipe => Failure::new(Code::Internal, ""),
        _ => Failure::internal(format!("cannot write to stdout: {error}")),
    })
}

/// One line on stderr: for people, beside the result.
pub(crate) fn note(text: impl Display) {
    // A closed stderr is the reader's choice.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Writes a file whole.
pub(crate) fn write_file(path: &Path, replace: bool, bytes: &[&[u8]]) -> Result<(), Failure> {
    refuse_existing(path, replace)?;
    let cannot = |error: std::io::Error| {
        Failure::new(Code::Create, format!("cannot write {}: {error}", path.display()))
    };
    let write = |out: &mut BufWriter<&File>| bytes.iter().try_for_each(|part| out.write_all(part));
    let written = if replace {
        files::replace_file(path, files::SHARED, write)
    } else {
        files::create_file(path, files::SHARED, write)
    };
    written.map_err(cannot)
}

/// Fails early, before minutes of work, when a file would be overwritten.
pub(crate) fn refuse_existing(path: &Path, replace: bool) -> Result<(), Failure> {
    if replace || !path.exists() {
        return Ok(());
    }
    let text = format!("{} exists already; use --force to replace it, or another name", path.display());
    Err(Failure::new(Code::Create, text))
}

/// Refuses to write a secret over an existing file: no flag replaces one.
pub(crate) fn refuse_secret(path: &Path) -> Result<(), Failure> {
    if path.exists() {
        let text = format!(
            "{} exists already; remove it if nobody needs it, or choose another name",
            path.display()
        );
        return Err(Failure::new(Code::Create, text));
    }
    Ok(())
}

/// Reads a text file that a person named.
pub(crate) fn read_text(path: &Path) -> Result<String, Failure> {
    files::read_text(path).map_err(|error| unread(path, &error))
}

/// Reads a file of settings that a person named, which may be another file by mistake.
pub(crate) fn read_settings(path: &Path) -> Result<String, Failure> {
    files::read_settings(path).map_err(|error| unread(path, &error))
}

fn unread(path: &Path, error: &std::io::Error) -> Failure {
    let is_wrong = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge);
    let code = if is_wrong { Code::Usage } else { Code::NotFound };
    Failure::new(code, format!("cannot read {}: {error}", path.display()))
}

/// Warns where the name of a file promises one of some other formats than the one that is written.
pub(crate) fn warn_of_ending(file: &Path, format: &str, others: &[&str]) {
    if file.extension().is_some_and(|ending| others.iter().any(|other| ending.eq_ignore_ascii_case(other))) {
        note(format!("warning: {} holds {format}, whatever its name says", file.display()));
    }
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
        assert_eq!(refused.code, Code::Create);
        assert!(refused.message.contains("--force"), "{refused}");
        write_file(&path, true, &[b"three"]).unwrap();
        assert_eq!(read_text(&path).unwrap(), "three");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn a_missing_folder_is_named() {
        let refused = write_file(Path::new("no/such/folder/x"), false, &[b""]).unwrap_err();
        assert!(refused.message.contains("no/such/folder/x"), "{refused}");
        assert_eq!(read_text(Path::new("no/such")).unwrap_err().code, Code::NotFound);
    }
}
