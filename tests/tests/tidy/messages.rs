//! Forbids code that branches on, or rewrites, the text of Starling's own messages.
//!
//! The check looks for searches for English words, and for any search in a value that is named like a message. Only the
//! two modules for sentences without a code may contain them. Any other text needs an [`EXEMPTION`] with a reason.

use crate::{
    Check,
    files::{File, extension, is_rust},
    text::identifier,
};
use std::collections::BTreeSet;

pub(crate) const CHECKS: &[Check] = &[Check {
    find: messages_are_not_matched,
    bad: &[
        ("worker/src/a.rs", "if text.ends_with(\"has expired\") {"),
        ("worker/src/a.rs", "let rest = line\n    .strip_prefix(\n        \"warning: \",\n    );"),
        ("worker/src/a.rs", "text.starts_with(&format!(\"not read: {name}\"))"),
        ("worker/src/a.rs", "const LOST: &str =\n    \"state is lost\";\nlet a = text.contains(self::LOST);"),
        ("worker/src/a.rs", "PHRASES.iter().any(|phrase| status.message().contains(phrase))"),
        ("worker/src/a.rs", "error.to_string().split(':').next()"),
        ("worker/src/a.rs", "if why == \"row numbers\" {"),
        ("worker/src/a.rs", "match text {\n    \"disk is full\" => 1,\n}"),
        ("worker/src/a.rs", "// Allowed text match:\ntext.contains(\"no space\")"),
        (
            "worker/src/a.rs",
            "// Allowed text match: serde's error.\nlet a = 1;\n\ntext.contains(\"no space\")",
        ),
        ("python/starling/a.py", "if \"was deleted\" in log:"),
        ("python/starling/a.py", "if marker in str(error):"),
        ("python/starling/a.py", "line.startswith(b'warning: the coordinator')"),
        ("python/starling/a.py", "re.search(PATTERN, run.reason)"),
    ],
    good: &[
        ("worker/src/a.rs", "name.ends_with(\".csv\") && notes.contains(&note) && cause.is(Code::Hidden)"),
        (
            "worker/src/b.rs",
            "let line = detail.replace(char::is_control, \" \"); // text.contains(\"a word\")",
        ),
        (
            "worker/src/c.rs",
            "// Allowed text match: serde's error.\nlet a =\n    text.contains(\"missing field\");",
        ),
        ("worker/src/d.rs", "#[cfg(test)]\nmod tests {\n    assert!(error.contains(\"is lost\"));\n}"),
        ("worker/tests/all/a.rs", "assert!(error.contains(\"is lost\"));"),
        ("crates/causes/src/legacy/remote.rs", "detail.contains(\"is lost\")"),
        ("python/starling/standard_error.py", "log.rpartition(\"error: \")"),
        ("python/starling/a.py", "for word in words:\n    raise ValueError(\"no such column in the table\")"),
    ],
}];

/// Starts a comment that exempts the lines up to the next empty one. The reason follows it.
const EXEMPTION: &str = "Allowed text match:";
const LEGACY_MODULES: [&str; 2] = ["crates/causes/src/legacy/", "python/starling/standard_error.py"];
/// The methods of Rust and Python strings that search for their first argument.
const SEARCHES: &str = "contains starts_with ends_with strip_prefix strip_suffix trim_start_matches trim_end_matches find \
    rfind matches split rsplit splitn rsplitn split_once rsplit_once replace replacen startswith endswith removeprefix \
    removesuffix partition rpartition index count";
const REGEX_SEARCHES: [&str; 5] = ["re.search(", "re.match(", "re.fullmatch(", "re.findall(", "re.sub("];
const MESSAGE_NAMES: [&str; 11] = [
    "message", "reason", "why", "detail", "note", "warning", "error", "failure", "refusal", "problem",
    "cause",
];

fn messages_are_not_matched(files: &[File]) -> Vec<String> {
    let sources: Vec<(&File, String)> = files
        .iter()
        .filter(|file| is_production(&file.path))
        .map(|file| (file, production_code(file)))
        .collect();
    let constants = sources.iter().flat_map(|(_, code)| sentence_constants(code)).collect();
    let mut complaints = BTreeSet::new();
    for (file, code) in &sources {
        if LEGACY_MODULES.iter().any(|module| file.path.starts_with(module)) {
            continue;
        }
        let exempt = exempt_lines(&file.text);
        let starts = if is_rust(&file.path) {
            &[".", "== ", "!= ", "\" =>"][..]
        } else {
            &[".", "== ", "!= ", " in ", "re."]
        };
        let candidates = starts.iter().flat_map(|start| code.match_indices(start)).map(|(at, _)| at);
        for at in candidates.filter(|at| is_match(code, *at, &constants)) {
            let line = code[..at].matches('\n').count();
            if !exempt[line] {
                complaints.insert(format!(
                    "{}:{}: match on a `causes::Code` instead of a message, or add the comment `{EXEMPTION} REASON`",
                    file.path,
                    line + 1
                ));
            }
        }
    }
    complaints.into_iter().collect()
}

pub(crate) fn is_production(path: &str) -> bool {
    let is_test = path.split(['/', '.']).any(|part| ["tests", "testing"].contains(&part));
    let is_python = path.starts_with("python/starling/") && extension(path) == Some("py");
    is_python || (is_rust(path) && path.contains("/src/") && !is_test)
}

/// Returns a file without its comments, unit tests and byte strings. Line numbers stay the same.
pub(crate) fn production_code(file: &File) -> String {
    let (text, comment) = if is_rust(&file.path) {
        (&file.text[..file.text.find("mod tests {\n").unwrap_or(file.text.len())], "// ")
    } else {
        (file.text.as_str(), "# ")
    };
    let code = text.lines().map(|line| {
        let is_outside_strings = |at: &usize| line[..*at].matches('"').count().is_multiple_of(2);
        let start = line.match_indices(comment).map(|(at, _)| at).find(is_outside_strings);
        if ["//", ">>>"].iter().any(|start| line.trim_start().starts_with(start)) {
            ""
        } else {
            &line[..start.unwrap_or(line.len())]
        }
    });
    let code = code.collect::<Vec<_>>().join("\n");
    // A byte string in Rust is part of a file format.
    if is_rust(&file.path) { code.replace("(b\"", "(_\"").replace(" b\"", " _\"") } else { code }
}

/// Returns for each line whether an exemption with a reason covers it.
fn exempt_lines(text: &str) -> Vec<bool> {
    let mut is_exempt = false;
    let follow = |line: &str| {
        let has_reason = line.split_once(EXEMPTION).is_some_and(|(_, reason)| !reason.trim().is_empty());
        is_exempt = has_reason || (is_exempt && !line.trim().is_empty());
        is_exempt
    };
    text.lines().map(follow).collect()
}

/// Returns the names of the constants whose value starts with a sentence or a prefix such as `error: `.
fn sentence_constants(code: &str) -> impl Iterator<Item = &str> {
    code.match_indices(" =").filter_map(|(at, _)| {
        let declaration = code[..at].rsplit('\n').next()?;
        let name = identifier(declaration.split_once("const ").map_or(declaration, |(_, rest)| rest));
        let is_constant = name.len() > 1 && !name.contains(char::is_lowercase);
        let value = literal(&code[at + 2..]).filter(|value| is_constant && has_words(value))?;
        (value.contains(": ") || value.split_whitespace().count() > 2).then_some(name)
    })
}

/// Returns whether a search in a message, or a comparison with one, starts at byte `at`.
fn is_match(code: &str, at: usize, constants: &BTreeSet<&str>) -> bool {
    let (before, rest) = code.split_at(at);
    if let Some(call) = rest.strip_prefix('.') {
        let method = identifier(call);
        let Some(argument) = call[method.len()..].strip_prefix('(') else { return false };
        let is_layout = ["char::is_control", "'\\n'", "Some(", "(", "&[", ")"]
            .iter()
            .any(|start| argument.starts_with(start));
        let is_sentence = starts_with_words(argument) || constants.contains(last_name(path(argument)));
        SEARCHES.split(' ').any(|search| search == method)
            && (is_sentence || (ends_with_message(before) && !is_layout))
    } else if let Some(operand) = rest.strip_prefix("== ").or_else(|| rest.strip_prefix("!= ")) {
        starts_with_words(operand)
    } else if rest.starts_with("\" =>") {
        ends_with_words(before)
    } else if let Some(operand) = rest.strip_prefix(" in ") {
        let before = before.trim_end_matches(" not");
        before.strip_suffix('"').is_some_and(ends_with_words) || operand.starts_with("str(error)")
    } else {
        let line = || rest.lines().next().unwrap_or_default();
        REGEX_SEARCHES.iter().any(|search| rest.starts_with(search))
            && line().split([',', ')']).any(ends_with_message)
    }
}

/// Returns the string literal that code starts with, possibly in a list or a `format!`.
fn literal(code: &str) -> Option<&str> {
    let code =
        code.trim_start_matches(['&', '[', '(', ' ', '\n']).trim_start_matches("format!(").trim_start();
    let code = code.trim_start_matches(['b', 'f', 'r', '#']);
    let quote = code.chars().next().filter(|quote| ['"', '\''].contains(quote))?;
    code[1..].split(quote).next()
}

fn starts_with_words(code: &str) -> bool {
    literal(code).is_some_and(has_words)
}

/// Returns whether code ends inside a string literal that has English words.
fn ends_with_words(code: &str) -> bool {
    code.rsplit('"').next().is_some_and(has_words)
}

/// Returns whether a literal has a word next to a space, apart from its placeholders.
fn has_words(literal: &str) -> bool {
    let text: String = literal.split('}').filter_map(|part| part.split('{').next()).collect();
    let is_word = |part: &str| part.chars().filter(char::is_ascii_lowercase).count() > 1;
    text.contains(' ') && text.split(' ').any(is_word)
}

/// Returns whether an expression ends with a value that is named like a message, as `status.message()` does.
fn ends_with_message(code: &str) -> bool {
    let conversions = [".to_string()", ".as_str()", ".to_lowercase()", ".lower()", "()", ")"];
    let value = conversions.iter().fold(code.trim_end(), |code, end| code.trim_end_matches(end).trim_end());
    MESSAGE_NAMES.contains(&last_name(value))
}

/// Returns the path that an expression starts with, such as `alerts::LOST`.
fn path(code: &str) -> &str {
    let code = code.trim_start().trim_start_matches('&');
    code.split(|c: char| !(c.is_alphanumeric() || "_:".contains(c)))
        .next()
        .unwrap_or_default()
        .trim_end_matches(':')
}

fn last_name(code: &str) -> &str {
    code.rsplit(|c: char| !(c.is_alphanumeric() || c == '_')).next().unwrap_or_default()
}
