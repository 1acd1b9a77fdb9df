//! Requires each public `internal` module to be hidden, and documented as outside the compatibility promise.

use crate::{
    Check,
    files::{File, holds_samples, is_rust},
};

const NOTICE: &str = "compatibility promise";

pub(crate) const CHECKS: &[Check] = &[Check {
    find: internal_modules_are_not_promised,
    bad: &[
        ("cli/src/lib.rs", "/// Outside the compatibility promise.\npub mod internal {}"),
        (
            "cli/src/lib.rs",
            "#[doc(hidden)]\npub mod a;\n/// Outside the compatibility promise.\npub mod internal;",
        ),
        ("cli/src/lib.rs", "/// Helpers.\n#[doc(hidden)]\npub mod internal;"),
    ],
    good: &[
        ("cli/src/lib.rs", "#[doc(hidden)]\npub mod internal;\npub mod internals;"),
        ("cli/src/internal.rs", "//! Helpers, outside the compatibility\n//! promise."),
        ("worker/src/lib.rs", "/// Outside the compatibility promise.\n#[doc(hidden)]\npub mod internal {}"),
    ],
}];

fn internal_modules_are_not_promised(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| is_rust(&file.path) && !holds_samples(&file.path)) {
        let lines: Vec<&str> = file.text.lines().map(str::trim).collect();
        let declares =
            |line: &str| line.starts_with("pub mod internal;") || line.starts_with("pub mod internal {");
        for at in (0..lines.len()).filter(|at| declares(lines[*at])) {
            let start = lines[..at]
                .iter()
                .rposition(|line| !line.starts_with(['#', '/']))
                .map_or(0, |other| other + 1);
            let above = &lines[start..at];
            if !above.contains(&"#[doc(hidden)]") {
                complaints.push(format!("{}:{}: `internal` must be `#[doc(hidden)]`", file.path, at + 1));
            }
            let folder = file.path.rsplit_once('/').map_or("", |(folder, _)| folder);
            let own = [format!("{folder}/internal.rs"), format!("{folder}/internal/mod.rs")];
            let own = files.iter().filter(|other| own.contains(&other.path));
            let header = own.flat_map(|other| other.text.lines().map_while(|line| line.strip_prefix("//!")));
            let documentation: String =
                above.iter().filter_map(|line| line.strip_prefix("///")).chain(header).collect();
            if !documentation.contains(NOTICE) {
                complaints.push(format!(
                    "{}:{}: the documentation of `internal` must say that it is outside the {NOTICE}",
                    file.path,
                    at + 1
                ));
            }
        }
    }
    complaints
}
