//! Allows `causes::legacy` only where a sentence without a code enters a process.
//!
//! Text that the process has made itself must keep its code and its arguments instead of being parsed again.

use crate::{
    Check, THIS,
    files::{File, is_rust},
    messages::{is_production, production_code},
};

pub(crate) const CHECKS: &[Check] = &[Check {
    find: legacy_reads_only_foreign_text,
    bad: &[
        ("worker/src/a.rs", "let code = causes::legacy::decline(&error.to_string());"),
        ("worker/src/a.rs", "use causes::{Code, legacy};\nlet code = legacy::decline(text);"),
        ("worker/src/a.rs", "use causes::legacy as old;"),
        ("worker/src/compatible.rs", "use causes::legacy::decline;"),
        ("peer/src/schema_negotiation.rs", "// legacy::decline is no longer called.\nlet code = sent;"),
        // A whole tree in which the listed files are missing.
        (THIS, ""),
    ],
    good: &[
        ("peer/src/schema_negotiation.rs", "sent.or_else(|| legacy::status(status.message()))"),
        ("worker/src/a.rs", "/// See [`causes::legacy::decline`].\nlet legacy_format = true;"),
        ("worker/src/b.rs", "#[cfg(test)]\nmod tests {\n    use causes::legacy::decline;\n}"),
        ("worker/tests/all/a.rs", "use causes::legacy::decline;"),
    ],
}];

/// The files in which stored text enters, each with that text.
const ENTRY_POINTS: &[(&str, &str)] = &[
    ("coordinator/src/machine/states.rs", "the stored failure of a simulated run"),
    (
        "coordinator/src/store/analysis.rs",
        "the notes in the record of an analysis that an earlier release began",
    ),
    ("coordinator/src/store/event_causes.rs", "stored events and failures that have no stored cause"),
    ("crates/analyses/src/report/stored.rs", "a report that an earlier release stored"),
    ("peer/src/schema_negotiation.rs", "the notes of a schema that an earlier release stored"),
];

fn legacy_reads_only_foreign_text(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| is_rust(&file.path) && is_production(&file.path)) {
        let is_exempt = file.path.starts_with("crates/causes/");
        let is_listed = ENTRY_POINTS.iter().any(|(path, _)| *path == file.path);
        match first_use(file) {
            Some(line) if !is_exempt && !is_listed => complaints.push(format!(
                "{}:{line}: pass a `Note`, a `Cause` or a typed error instead of using `causes::legacy`. If stored \
                 text enters here, add the file to `ENTRY_POINTS`",
                file.path
            )),
            None if is_listed => {
                complaints.push(format!("{}: no longer uses `causes::legacy`; remove it from `ENTRY_POINTS`", file.path));
            }
            _ => {}
        }
    }
    let exists = |path: &str| files.iter().any(|file| file.path == path);
    // The other samples are single files, which lack the listed ones.
    if exists(THIS) {
        let missing = ENTRY_POINTS.iter().filter(|(path, _)| !exists(path));
        complaints.extend(
            missing.map(|(path, _)| format!("{path}: does not exist; remove it from `ENTRY_POINTS`")),
        );
    }
    complaints
}

/// Returns the number of the first line of production code that uses the module.
fn first_use(file: &File) -> Option<usize> {
    let is_use =
        |line: &str| ["legacy::", "causes::legacy", "legacy as "].iter().any(|form| line.contains(form));
    production_code(file).lines().position(is_use).map(|index| index + 1)
}
