//! Checks the parameters of functions.

use crate::{
    Check,
    files::{File, holds_samples, is_rust},
};

pub(crate) const CHECKS: &[Check] = &[Check {
    find: parameters_have_names,
    bad: &[
        ("cli/src/a.rs", "fn a((b, c): (u8, u8)) {}"),
        (
            "cli/src/a.rs",
            "impl A {\n    pub fn a<T: Into<B>>(\n        self,\n        x: u8,\n        (b, c): (u8, T),\n    ) {}\n}",
        ),
    ],
    good: &[
        ("cli/src/a.rs", "fn a(f: impl Fn((u8, u8)), (): ()) {}\nlet f = |(a, b): (u8, u8)| a;"),
        ("cli/src/a.rs", "fn a(b: B<(u8, u8)>, c: &[(u8, u8)]) -> (u8, u8) {}"),
    ],
}];

/// Rejects tuple patterns in function parameters, which should be a named struct or separate parameters.
fn parameters_have_names(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| is_rust(&file.path) && !holds_samples(&file.path)) {
        let mut rest = file.text.as_str();
        while let Some(at) = rest.find("fn ") {
            let (before, signature) = rest.split_at(at);
            rest = &signature[3..];
            let is_word = !before.ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            if is_word
                && !name.is_empty()
                && parameters(rest).iter().any(|one| one.starts_with('(') && !one.starts_with("()"))
            {
                complaints.push(format!(
                    "{}: `{name}` destructures a tuple parameter; use a struct instead",
                    file.path
                ));
            }
        }
    }
    complaints
}

/// Returns the trimmed parameters of a function signature.
fn parameters(signature: &str) -> Vec<&str> {
    let (mut depth, mut angles, mut start, mut found) = (0, 0, None, Vec::new());
    for (at, c) in signature.char_indices() {
        let is_arrow = c == '>' && signature[..at].ends_with(['-', '=']);
        match c {
            '{' | ';' if depth == 0 => break,
            '<' => angles += 1,
            '>' if !is_arrow => angles -= 1,
            '(' | '[' => {
                depth += 1;
                if depth == 1 && angles == 0 && start.is_none() {
                    start = Some(at + 1);
                }
            }
            ')' | ']' => {
                depth -= 1;
                if let (0, Some(from)) = (depth, start) {
                    found.push(signature[from..at].trim());
                    break;
                }
            }
            ',' if depth == 1 && angles == 0 => {
                found.extend(start.map(|from| signature[from..at].trim()));
                start = Some(at + 1);
            }
            _ => {}
        }
    }
    found
}
