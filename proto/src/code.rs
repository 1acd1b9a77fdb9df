//! Limits of code delivery.

/// The topic of a site check's finding that holds a traceback, whose line breaks are kept.
pub const TRACEBACK: &str = "traceback";
/// The largest log that a site can release, in bytes.
pub const LOG_BYTES: usize = 64 * 1024;

/// Escapes the characters that control a terminal, but keeps line breaks. Escaping the result again does not change it.
pub fn printable_lines(text: &str) -> String {
    let escape = |line: &str| spec::escape_control_characters(&line.replace('\t', "    "));
    text.lines().map(escape).collect::<Vec<_>>().join("\n")
}

/// Returns at most the last `bytes` of a text, where a log or a traceback names the error.
pub fn tail(text: &str, bytes: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes))..]
}
