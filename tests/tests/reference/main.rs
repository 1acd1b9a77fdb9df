//! Generates the run file and configuration references from the serde types and their doc comments.
//!
//! The test fails if a page is stale. `STARLING_UPDATE_DOCS=1 cargo test reference` rewrites the pages.

mod defaults;
mod markdown;
mod page;
mod registry;
mod source;

use page::PageWriter;
use source::{SourceFile, Sources, root};
use std::fs;

const UPDATE: &str = "STARLING_UPDATE_DOCS=1 cargo test reference";

const CONVENTIONS: &str = "Each section of this page describes one TOML table. If a table has a `kind`, it \
    also accepts the keys listed under that kind. A required key of an optional table is needed only if the \
    table is present. A dash means that the key is optional, and that it is unset or empty unless its \
    description says otherwise.";

const LAYERS: &str = "Unknown keys are errors. `NAME` stands for a name that you choose. Environment \
    variables override the file, and [flags](cli.md) override both. A variable's name is `STARLING__` followed \
    by the key, with two underscores between nested names, as in `STARLING__DATA__MNIST__PATH`.";

struct Page {
    path: &'static str,
    /// The title and the opening paragraphs.
    introduction: &'static [&'static str],
    /// The file and name of each type that holds top-level keys.
    roots: &'static [(&'static str, &'static str)],
}

const PAGES: &[Page] = &[
    Page {
        path: "docs/reference/run-file.md",
        introduction: &[
            "# Run file",
            "A run file is a TOML file that specifies one training run. [Configuring a \
             run](../guides/run-file.md) introduces it, and [`run.toml`](../../deploy/samples/run.toml) is a \
             commented sample. [Algorithms](algorithms.md) compares the built-in algorithms. For `kind = \
             \"own\"`, see [Custom algorithms](../guides/custom-algorithms.md).",
        ],
        roots: &[("crates/spec/src/lib.rs", "RunSpec")],
    },
    Page {
        path: "docs/reference/worker-config.md",
        introduction: &[
            "# Worker configuration",
            "`starling worker --config worker.toml` reads these keys. \
             [`worker.toml`](../../deploy/samples/worker.toml) is a commented sample.",
            LAYERS,
        ],
        roots: &[("worker/src/config.rs", "Config")],
    },
    Page {
        path: "docs/reference/coordinator-config.md",
        introduction: &[
            "# Coordinator configuration",
            "`starling coordinator --config coordinator.toml` reads these keys. \
             [`coordinator.toml`](../../deploy/samples/coordinator.toml) is a commented sample.",
            LAYERS,
        ],
        roots: &[("cli/src/coordinator.rs", "CoordinatorSettings"), ("coordinator/src/config.rs", "Config")],
    },
    Page {
        path: "docs/reference/peer-config.md",
        introduction: &[
            "# Peer configuration",
            "`starling peer --config peer.toml` reads these keys for a [decentralised \
             run](../guides/decentralised.md). [`peer.toml`](../../deploy/samples/peer.toml) is a commented \
             sample.",
            LAYERS,
        ],
        roots: &[("worker/src/peer/config.rs", "Config")],
    },
];

#[test]
fn the_configuration_reference_is_up_to_date() {
    let sources = Sources::read();
    let mut stale = Vec::new();
    for page in PAGES {
        let roots: Vec<_> = page.roots.iter().map(|(file, name)| sources.get(file, name)).collect();
        let expected = format!(
            "{}\n\n{CONVENTIONS}\n\nThis page is generated from the source. To update it, run `{UPDATE}`.\n\n{}",
            page.introduction.join("\n\n"),
            PageWriter::write(&sources, &roots)
        );
        let path = root().join(page.path);
        if std::env::var_os("STARLING_UPDATE_DOCS").is_some() {
            fs::write(path, expected).unwrap();
        } else if fs::read_to_string(path).unwrap_or_default() != expected {
            stale.push(page.path);
        }
    }
    assert!(stale.is_empty(), "stale: {}; run `{UPDATE}`", stale.join(", "));
}

/// Generates the sections for a struct with the given fields.
fn generate(fields: &str) -> String {
    let text = format!("#[derive(Deserialize)] struct Sample {{\n{fields}\n}} fn three() -> u32 {{ 3 }}");
    let sources = Sources(vec![SourceFile::parse("sample.rs", &text)]);
    PageWriter::write(&sources, &[sources.get("sample.rs", "Sample")])
}

#[test]
fn a_row_has_the_serialised_name_and_the_default_from_the_code() {
    let page = generate("/// Attempts.\n#[serde(default = \"three\", rename = \"tries\")] attempts: u32");
    assert!(page.contains("| `tries` | integer | `3` | Attempts. |"), "{page}");
}

#[test]
#[should_panic(expected = "Sample.tries has no documentation")]
fn an_undocumented_key_is_rejected() {
    generate("tries: u32");
}

#[test]
#[should_panic(expected = "cannot resolve the type `Mystery`")]
fn an_unknown_type_is_rejected() {
    generate("/// Attempts.\ntries: Option<Mystery>");
}

#[test]
#[should_panic(expected = "the default is 3, not 4")]
fn a_wrongly_documented_default_is_rejected() {
    generate("/// Attempts. Default: 4.\n#[serde(default = \"three\")] tries: u32");
}

#[test]
#[should_panic(expected = "the Rust name `RetryPolicy`")]
fn a_rust_name_is_rejected() {
    generate("/// See `RetryPolicy`.\ntries: u32");
}
