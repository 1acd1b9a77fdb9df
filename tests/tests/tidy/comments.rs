//! Requires file headers, citations and protocol comments, and rejects markers of unfinished work.

use crate::{
    Check,
    files::{File, extension, is_rust, lines},
    text::names,
};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        find: files_say_why,
        bad: &[("cli/src/a.rs", "use std::fmt;\n//! Late."), ("proto/a.proto", "syntax = \"proto3\";")],
        good: &[("cli/src/a.rs", "//! Why.\n"), ("proto/a.proto", "// Why.\nsyntax = \"proto3\";")],
    },
    Check {
        find: nothing_is_left_for_later,
        bad: &[
            ("a.rs", concat!("// TO", "DO: later")),
            ("a.md", concat!("FIX", "ME")),
            ("a.rs", concat!("let x = to", "do!();")),
            ("a.rs", concat!("un", "implemented!()")),
            ("a.sh", concat!("# X", "XX")),
        ],
        good: &[("a.sh", "mktemp -d /tmp/XXXXXX"), ("Cargo.toml", "todo = \"deny\"")],
    },
    Check {
        find: methods_cite_their_paper,
        bad: &[
            (
                "crates/algorithms/src/rules/a.rs",
                "pub const RULE: Rule = Rule { name: \"a\", citation: \"\" };",
            ),
            ("gossip/src/topologies/a.rs", "pub const ROW: Row = Row { name: \"a\" };"),
        ],
        good: &[("crates/algorithms/src/rules/a.rs", "    citation: \"McMahan 2017\",")],
    },
    Check {
        find: wire_is_documented,
        bad: &[
            ("proto/a.proto", "// File.\nservice A {\n  rpc B(C) returns (D);\n}"),
            ("proto/a.proto", "// File.\npackage a;\n\nmessage A {}"),
        ],
        good: &[(
            "proto/a.proto",
            "// S.\nservice A {\n  // B.\n  rpc B(C) returns (D);\n}\n// M.\nmessage M {}",
        )],
    },
];

fn files_say_why(files: &[File]) -> Vec<String> {
    let opens_badly = |file: &&File| match extension(&file.path) {
        Some("rs") => !file.text.starts_with("//!"),
        Some("proto") => !file.text.starts_with("//"),
        _ => false,
    };
    files
        .iter()
        .filter(opens_badly)
        .map(|file| format!("{}: does not start with a header comment that explains its purpose", file.path))
        .collect()
}

fn nothing_is_left_for_later(files: &[File]) -> Vec<String> {
    lines(
        files,
        |_| true,
        |line| {
            let marks = [
                concat!("TO", "DO"),
                concat!("FIX", "ME"),
                concat!("X", "XX"),
                concat!("to", "do!"),
                concat!("un", "implemented!"),
            ];
            let mark = marks.into_iter().find(|mark| names(line, mark))?;
            Some(format!("contains {mark}"))
        },
    )
}

fn methods_cite_their_paper(files: &[File]) -> Vec<String> {
    let method = |file: &&File| {
        let folders = ["crates/algorithms/src/rules/", "gossip/src/rules/", "gossip/src/topologies/"];
        is_rust(&file.path)
            && !file.path.ends_with("/mod.rs")
            && folders.iter().any(|folder| file.path.starts_with(folder))
    };
    let cites = |file: &&File| {
        let citation = file.text.split_once("citation:").map(|(_, rest)| rest.trim_start());
        citation.is_some_and(|rest| rest.starts_with('"') && !rest.starts_with("\"\""))
    };
    files.iter().filter(method).filter(|f| !cites(f)).map(|f| format!("{}: cites no paper", f.path)).collect()
}

fn wire_is_documented(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| extension(&file.path) == Some("proto")) {
        let mut above = "";
        for line in file.text.lines().map(str::trim) {
            let item = ["rpc ", "message ", "enum ", "service "].iter().any(|word| line.starts_with(word));
            if item && !above.starts_with("//") {
                complaints.push(format!("{}: no comment above `{line}`", file.path));
            }
            above = line;
        }
    }
    complaints
}
