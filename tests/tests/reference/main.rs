//! Generates the run file and configuration references from the JSON Schemas in `docs/reference/schemas`.
//!
//! The test fails if a page is stale. `STARLING_UPDATE_DOCS=1 cargo test reference` rewrites the pages.

mod markdown;
mod page;

use page::PageWriter;
use serde_json::{Value, json};
use std::{fs, path::Path};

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
    /// Name of the schema file.
    schema: &'static str,
}

const PAGES: &[Page] = &[
    Page {
        path: "run-file.md",
        introduction: &[
            "# Run file",
            "A run file is a TOML file that specifies one run. [Configuring a \
             run](../guides/run-file.md) introduces it, and [`run.toml`](../../deploy/samples/run.toml) is a \
             commented sample. [Algorithms](algorithms.md) compares the built-in algorithms. For `kind = \
             \"custom\"`, see [Custom algorithms](../guides/custom-algorithms.md).",
        ],
        schema: "run.json",
    },
    Page {
        path: "worker-config.md",
        introduction: &[
            "# Worker configuration",
            "`starling worker --config worker.toml` reads these keys. \
             [`worker.toml`](../../deploy/samples/worker.toml) is a commented sample.",
            LAYERS,
        ],
        schema: "worker.json",
    },
    Page {
        path: "coordinator-config.md",
        introduction: &[
            "# Coordinator configuration",
            "`starling coordinator --config coordinator.toml` reads these keys. \
             [`coordinator.toml`](../../deploy/samples/coordinator.toml) is a commented sample.",
            LAYERS,
        ],
        schema: "coordinator.json",
    },
    Page {
        path: "peer-config.md",
        introduction: &[
            "# Peer configuration",
            "`starling peer --config peer.toml` reads these keys for a [decentralised \
             run](../guides/decentralised.md). [`peer.toml`](../../deploy/samples/peer.toml) is a commented \
             sample.",
            LAYERS,
        ],
        schema: "peer.json",
    },
    Page {
        path: "relay-config.md",
        introduction: &[
            "# Relay configuration",
            "`starling relay --config relay.toml` reads these keys. \
             [`relay.toml`](../../deploy/samples/relay.toml) is a commented sample.",
            LAYERS,
        ],
        schema: "relay.json",
    },
];

#[test]
fn the_configuration_reference_is_up_to_date() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let mut stale = Vec::new();
    for page in PAGES {
        let name = page.schema;
        let schema = serde_json::from_slice(&fs::read(folder.join("schemas").join(name)).unwrap()).unwrap();
        let expected = format!(
            "{}\n\n{CONVENTIONS}\n\nThis page is generated from the JSON Schema [`{name}`](schemas/{name}), which \
             [editors can use](../guides/run-file.md#editor-support). To update it, run `{UPDATE}`.\n\n{}",
            page.introduction.join("\n\n"),
            PageWriter::write(&schema)
        );
        let path = folder.join(page.path);
        if std::env::var_os("STARLING_UPDATE_DOCS").is_some() {
            fs::write(path, expected).unwrap();
        } else if fs::read_to_string(path).unwrap_or_default() != expected {
            stale.push(page.path);
        }
    }
    assert!(stale.is_empty(), "stale: {}; run `{UPDATE}`", stale.join(", "));
}

/// Generates the sections for a file whose only key is `tries`.
fn generate(key: &Value) -> String {
    PageWriter::write(&json!({ "properties": { "tries": key } }))
}

#[test]
fn a_row_has_the_type_and_the_default_from_the_schema() {
    let page = generate(&json!({ "type": "integer", "default": 3, "description": "Attempts." }));
    assert!(page.contains("| `tries` | integer | `3` | Attempts. |"), "{page}");
}

#[test]
#[should_panic(expected = "tries has no documentation")]
fn an_undocumented_key_is_rejected() {
    generate(&json!({ "type": "integer" }));
}

#[test]
#[should_panic(expected = "the default is 3, not 4")]
fn a_wrongly_documented_default_is_rejected() {
    generate(&json!({ "default": 3, "description": "Attempts. Default: 4." }));
}

#[test]
#[should_panic(expected = "the Rust name `RetryPolicy`")]
fn a_rust_name_is_rejected() {
    generate(&json!({ "description": "See `RetryPolicy`." }));
}
