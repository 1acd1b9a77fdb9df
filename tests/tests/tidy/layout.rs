//! Checks where files are placed, and that no item is deprecated.

use crate::{
    Check,
    files::{File, is_rust, lines, without_crates},
    text::names,
};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        find: files_follow_the_layout,
        bad: &[
            ("newcomer/src/lib.rs", ""),
            ("crates/data/tests/limits.rs", ""),
            ("site/src/provider/grpc_tests.rs", ""),
            ("worker/src/tests_secure.rs", ""),
            ("gossip/build.rs", ""),
        ],
        good: &[
            ("crates/data/tests/all/main.rs", ""),
            ("worker/src/driver/tests/secure.rs", ""),
            ("worker/src/budget/tests.rs", ""),
            ("proto/build.rs", ""),
        ],
    },
    Check {
        find: modules_are_listed,
        bad: &[("gossip/src/rules/a.rs", "")],
        good: &[("gossip/src/rules/a.rs", ""), ("gossip/src/rules/mod.rs", "pub mod a;\n&[a::ROW]")],
    },
    Check {
        find: nothing_is_deprecated,
        bad: &[("worker/src/a.rs", "#[deprecated(note = \"use `B`\")]")],
        good: &[("worker/src/a.rs", "#[expect(deprecated)]")],
    },
];

/// Unit tests are a `tests` module inside the module that they test. Each integration test binary is a folder
/// with a `main.rs`.
fn files_follow_the_layout(files: &[File]) -> Vec<String> {
    let top_level = [
        "cli",
        "coordinator",
        "crates",
        "deploy",
        "docs",
        "gossip",
        "peer",
        "pretrained",
        "privacy",
        "proto",
        "python",
        "simulation",
        "site",
        "tests",
        "worker",
    ];
    let problem = |path: &str| {
        let (folder, _) = path.split_once('/')?;
        if !folder.starts_with('.') && !top_level.contains(&folder) {
            return Some("a supporting crate belongs in crates/");
        }
        let parts: Vec<&str> = without_crates(path).strip_suffix(".rs")?.split('/').collect();
        match parts[..] {
            [_, "tests", _] => Some("an integration test belongs in tests/all/"),
            [name, "build"] if name != "proto" && name != "sandbox" && name != "cli" => {
                Some("list modules by hand")
            }
            [.., name] if name.starts_with("tests_") || name.ends_with("_tests") => {
                Some("unit tests belong in a module called `tests`")
            }
            _ => None,
        }
    };
    files.iter().filter_map(|file| Some(format!("{}: {}", file.path, problem(&file.path)?))).collect()
}

/// A file that is missing from its folder's table would be silently unavailable.
fn modules_are_listed(files: &[File]) -> Vec<String> {
    let folders = [
        "crates/algorithms/src/rules",
        "crates/data/src/formats",
        "gossip/src/rules",
        "gossip/src/topologies",
    ];
    let unlisted = |file: &File| {
        let (folder, name) = file.path.strip_suffix(".rs")?.rsplit_once('/')?;
        let table = format!("{folder}/mod.rs");
        let lists = |other: &File| other.path == table && names(&other.text, &format!("{name}::"));
        (folders.contains(&folder) && name != "mod" && !files.iter().any(lists))
            .then(|| format!("{}: missing from the table in {table}", file.path))
    };
    files.iter().filter_map(unlisted).collect()
}

fn nothing_is_deprecated(files: &[File]) -> Vec<String> {
    lines(files, is_rust, |line| {
        line.trim_start()
            .starts_with("#[deprecated")
            .then(|| "delete this item, and change its callers".to_owned())
    })
}
