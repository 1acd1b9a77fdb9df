//! Requires components to read the kind of run from the plan, not from the run file's sections.

use crate::{
    Check,
    files::{File, is_rust, lines},
};

pub(crate) const CHECKS: &[Check] = &[Check {
    find: components_ask_the_plan,
    bad: &[
        ("worker/src/a.rs", "if order.spec.secure.is_some() {"),
        ("cli/src/a.rs", "if spec.evaluation.only {"),
    ],
    good: &[
        ("crates/spec/src/a.rs", "spec.secure.is_some()"),
        ("worker/src/a.rs", "config.secure.is_some()"),
    ],
}];

fn components_ask_the_plan(files: &[File]) -> Vec<String> {
    const SECTIONS: [&str; 6] = ["privacy", "secure", "analysis", "asynchronous", "compression", "combiner"];
    lines(
        files,
        |path| is_rust(path) && !path.starts_with("crates/spec/") && !path.contains("tests"),
        |line| {
            let reads_kind = line.contains("spec.evaluation.only") && !line.contains("only = ");
            let tests_section = |rest: &str| {
                rest.split_once('.').is_some_and(|(section, call)| {
                    SECTIONS.contains(&section)
                        && (call.starts_with("is_some()") || call.starts_with("is_none()"))
                })
            };
            let is_found = reads_kind || line.split("spec.").skip(1).any(tests_section);
            is_found.then(|| "ask the plan's `pipeline()` instead of testing for a section".to_owned())
        },
    )
}
