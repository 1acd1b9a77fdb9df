//! Checks the manifests: the layers of the crates, their dependencies and their lints.

use std::collections::BTreeMap;

use crate::{Check, files::File};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        find: dependency_direction,
        bad: &[
            ("gossip/Cargo.toml", "[dependencies]\nprivacy.workspace = true"),
            ("crates/algorithms/Cargo.toml", "[dependencies]\ntokio.workspace = true"),
            ("crates/algorithms/Cargo.toml", "[dev-dependencies]\nproto.workspace = true"),
            ("coordinator/Cargo.toml", "[dependencies]\nworker = { path = \"../worker\" }"),
            ("coordinator/Cargo.toml", "[dependencies]\nw = { package = \"worker\", path = \"../worker\" }"),
            ("worker/Cargo.toml", "[target.'cfg(unix)'.dependencies]\nsimulation.workspace = true"),
            ("coordinator/Cargo.toml", "[dependencies]\ncandle-core.workspace = true"),
            ("worker/Cargo.toml", "[dependencies]\nprost.workspace = true"),
            ("crates/engine/Cargo.toml", "[dependencies]\nproto.workspace = true"),
            ("pretrained/Cargo.toml", "[dependencies]\ntraining.workspace = true"),
            ("crates/starling-candle/Cargo.toml", "[dependencies]\nengine.workspace = true"),
            ("crates/newcomer/Cargo.toml", "[dependencies]\nproto.workspace = true"),
        ],
        good: &[
            ("proto/Cargo.toml", "[dependencies]\nalgorithms.workspace = true\nprost.workspace = true"),
            ("crates/engine/Cargo.toml", "[dependencies]\ndata.workspace = true\ncudarc.workspace = true"),
            ("Cargo.toml", "[workspace.dependencies]\nworker = { path = \"worker\" }"),
        ],
    },
    Check {
        find: lints_are_inherited,
        bad: &[("gossip/Cargo.toml", "[package]\nname = \"gossip\"")],
        good: &[("gossip/Cargo.toml", "[lints]\nworkspace = true")],
    },
];

pub(crate) const PURE: &[&str] =
    &["kernels", "keystream", "algorithms", "analyses", "gossip", "masks", "privacy"];

/// Returns the workspace crates that `krate` may depend on.
fn allowed(krate: &str) -> Option<Vec<&'static str>> {
    let layers: &[&[&str]] = &[
        &["platform", "kernels", "keystream", "causes", "test-stores"],
        &["algorithms", "gossip", "masks", "privacy"],
        &["expressions"],
        &["analyses"],
        &["bundle", "oidc", "spec"],
        &["data", "sandbox"],
        &["engine", "transformer", "starling-candle"],
        &["training"],
        &["identity", "proto"],
        &["summary"],
        &["page"],
        &["pretrained"],
        &["site"],
        &["coordinator", "worker", "peer"],
        &["simulation"],
        &["benchmarks", "prediction"],
        &["owner-console"],
        &["cli"],
        &["tests"],
        &["fuzz"],
    ];
    let layer = layers.iter().position(|layer| layer.contains(&krate))?;
    Some(layers[..layer].concat())
}

pub(crate) fn manifests(files: &[File]) -> impl Iterator<Item = (&str, toml::Table)> {
    files.iter().filter_map(|file| {
        let krate = file.path.strip_suffix("/Cargo.toml")?.rsplit('/').next()?;
        Some((krate, file.text.parse().unwrap_or_else(|error| panic!("{}: {error}", file.path))))
    })
}

/// Returns the real names of all packages that a manifest depends on, for any target.
pub(crate) fn dependencies(manifest: &toml::Table) -> Vec<String> {
    let mut found = Vec::new();
    for (key, value) in manifest {
        let Some(table) = value.as_table() else { continue };
        if key.ends_with("dependencies") {
            let package = |(name, value): (&String, &toml::Value)| {
                value.get("package").and_then(|p| p.as_str()).unwrap_or(name).to_owned()
            };
            found.extend(table.iter().map(package));
        } else if key == "target" {
            found.extend(table.values().filter_map(toml::Value::as_table).flat_map(dependencies));
        }
    }
    found
}

fn dependency_direction(files: &[File]) -> Vec<String> {
    // Some dependencies are restricted to certain crates, and some are forbidden in pure crates.
    let candle = ["transformer", "starling-candle"].as_slice();
    let owned = BTreeMap::from([
        ("candle-core", candle),
        ("candle-nn", candle),
        ("cudarc", &["engine"]),
        ("prost", &["proto"]),
    ]);
    let impure =
        ["tokio", "tonic", "prost", "hyper", "tower", "rayon", "redb", "reqwest", "tempfile", "platform"];
    let ours = [
        "platform",
        "keystream",
        "causes",
        "algorithms",
        "analyses",
        "expressions",
        "gossip",
        "masks",
        "privacy",
        "bundle",
        "sandbox",
        "oidc",
        "kernels",
        "spec",
        "data",
        "engine",
        "training",
        "transformer",
        "starling-candle",
        "identity",
        "proto",
        "page",
        "coordinator",
        "site",
        "prediction",
        "owner-console",
        "worker",
        "peer",
        "simulation",
        "benchmarks",
        "starling",
    ];
    let mut complaints = Vec::new();
    for (krate, manifest) in manifests(files) {
        let Some(allowed) = allowed(krate) else {
            complaints.push(format!("{krate}/Cargo.toml: not in the layers of tests/tests/tidy/crates.rs"));
            continue;
        };
        for dependency in dependencies(&manifest) {
            let dependency = dependency.as_str();
            // The package of cli/ is called starling.
            let folder = if dependency == "starling" { "cli" } else { dependency };
            let upward = ours.contains(&dependency) && !allowed.contains(&folder);
            let foreign = owned.get(dependency).is_some_and(|owners| !owners.contains(&krate));
            // The engine and candle need incompatible features of cudarc.
            let links_engine = krate == "pretrained" && ["engine", "training"].contains(&dependency);
            if upward || foreign || links_engine || (PURE.contains(&krate) && impure.contains(&dependency)) {
                complaints.push(format!("{krate}/Cargo.toml: must not depend on {dependency}"));
            }
        }
    }
    complaints
}

fn lints_are_inherited(files: &[File]) -> Vec<String> {
    let inherits = |manifest: &toml::Table| {
        manifest.get("lints").and_then(|lints| lints.get("workspace")).and_then(toml::Value::as_bool)
            == Some(true)
    };
    // A separate workspace (fuzz/) has no lints to inherit.
    let own = |manifest: &toml::Table| manifest.contains_key("workspace");
    let without = manifests(files).filter(|(_, manifest)| !inherits(manifest) && !own(manifest));
    without.map(|(krate, _)| format!("{krate}/Cargo.toml: lacks [lints] workspace = true")).collect()
}
