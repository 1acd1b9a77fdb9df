//! Searches lines of source code without parsing them.

/// Strips the trailing comment from a line.
pub(crate) fn code(line: &str) -> &str {
    line.split_once("//").map_or(line, |(code, _)| code)
}

/// Returns whether `line` contains `needle` other than as part of a longer identifier.
pub(crate) fn names(line: &str, needle: &str) -> bool {
    let part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    line.match_indices(needle).any(|(at, _)| {
        let before = needle.starts_with(part) && line[..at].ends_with(part);
        let after = needle.ends_with(part) && line[at + needle.len()..].starts_with(part);
        !before && !after
    })
}

/// Returns the identifier at the start of `text`.
pub(crate) fn identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}
