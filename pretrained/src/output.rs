//! Prints results and diagnostics without panicking on a closed stream, and replaces files atomically.

use crate::error::{Failure, FailureCode, Result};
use indicatif::{ProgressBar, ProgressStyle};
use platform::{files, sync::lock};
use std::{
    collections::BTreeSet,
    fmt::Display,
    io::{ErrorKind, IsTerminal, Write},
    path::Path,
    sync::Mutex,
};

/// Prints text to standard output at once. Control characters are escaped on a terminal.
pub(crate) fn print(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    let written = if out.is_terminal() {
        out.write_all(escape_controls(text).as_bytes())
    } else {
        out.write_all(text.as_bytes())
    };
    written.and_then(|()| out.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::new(FailureCode::ClosedPipe, ""),
        _ => Failure::internal(format!("cannot write to stdout: {error}")),
    })
}

pub(crate) fn line(text: impl Display) -> Result<()> {
    print(&format!("{text}\n"))
}

/// Prints a diagnostic line to standard error, in one write because several processes may share the stream.
pub(crate) fn note(text: impl Display) {
    let _ = std::io::stderr().write_all(escape_controls(&format!("{text}\n")).as_bytes());
}

/// Prints a diagnostic line once. A simulation opens its model several times, in several processes.
pub(crate) fn report(text: impl Display) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let is_new = lock(&PRINTED).insert(text.to_string());
    if is_new && std::env::var_os("STARLING_PRETRAINED_QUIET").is_none() {
        note(text);
    }
}

pub(crate) fn warn(text: impl Display) {
    report(format!("warning: {text}"));
}

/// Escapes control characters other than line feeds and tabs, so that data cannot control a terminal.
fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> Result<()> {
    stream_file(path, |write| write(bytes))
}

/// Replaces a file with the bytes that `produce` passes to its argument. A failure leaves the old file intact.
pub(crate) fn stream_file(
    path: &Path,
    produce: impl FnOnce(&mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()>,
) -> Result<()> {
    let unwritable = |error| Failure::unwritable(path, error);
    let mut produced = Ok(());
    let written = files::replace_file(path, files::SHARED, |out| {
        produced = produce(&mut |bytes| out.write_all(bytes).map_err(unwritable));
        if produced.is_ok() { Ok(()) } else { Err(ErrorKind::Other.into()) }
    });
    produced.and(written.map_err(unwritable))
}

/// Returns a progress bar for `total` bytes. It is shown only on a terminal, and cleared when it is dropped.
pub(crate) fn byte_progress(total: u64, message: String) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{bar:30} {decimal_bytes}/{decimal_total_bytes}  {eta}  {wide_msg}");
    ProgressBar::new(total)
        .with_message(message)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_sequences_are_escaped() {
        assert_eq!(escape_controls("a\u{1b}[2J\r\n\té"), "a\\u{1b}[2J\\r\n\té");
    }
}
