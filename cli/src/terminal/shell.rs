//! Formats the arguments of printed commands, so that they can be pasted into a shell.

use std::path::Path;

/// Quotes an argument for a printed command. Double quotes are preferred, because every shell accepts them.
fn quote(argument: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./=:".contains(c);
    if !argument.is_empty() && argument.chars().all(is_plain) {
        argument.to_owned()
    } else if argument.contains(['"', '$', '`', '!']) || argument.contains(r"\\") || argument.ends_with('\\')
    {
        format!("'{}'", argument.replace('\'', r"'\''"))
    } else {
        format!("\"{argument}\"")
    }
}

/// Formats a flag with its value. A value that starts with `-` must be attached.
pub(crate) fn flag(name: &str, value: &str) -> String {
    format!(" --{name}{}{}", if value.starts_with('-') { '=' } else { ' ' }, quote(value))
}

/// Formats a path as a positional argument.
pub(crate) fn path_argument(path: &Path) -> String {
    let text = path.to_string_lossy();
    quote(&if text.starts_with('-') { format!("./{text}") } else { text.into_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_only_as_needed() {
        for (argument, expected) in [
            ("data/größe.csv", "data/größe.csv"),
            (r"C:\My data\a.csv", r#""C:\My data\a.csv""#),
            (r"\\server\a.csv", r"'\\server\a.csv'"),
            ("it's", "\"it's\""),
            ("it's $5", r"'it'\''s $5'"),
        ] {
            assert_eq!(quote(argument), expected);
        }
        assert_eq!(flag("target", "-x"), " --target=-x");
    }
}
