//! Compiles the `.proto` files with `protox`, so that no `protoc` has to be installed.

use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=starling");
    let files =
        ["access", "fleet", "operator", "peers", "provider"].map(|name| format!("starling/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?).join("starling.bin");
    fs::write(out, prost::Message::encode_to_vec(&descriptors))?;
    // Use `BTreeMap`, because the iteration order of a `HashMap` differs between processes.
    let configured = tonic_prost_build::configure().bytes(".starling.v1.Chunk.data").btree_map(".");
    // Coordinators and workers persist signatures, so the type must be serialisable.
    let configured = configured
        .type_attribute(".starling.v1.RunSignature", "#[derive(serde::Serialize, serde::Deserialize)]");
    // A private run stores the shards of its workers.
    let configured = configured
        .type_attribute(".starling.v1.DataShard", "#[derive(serde::Serialize, serde::Deserialize)]");
    // Alerts are part of the event log and of JSON output.
    let configured = configured.type_attribute(
        ".starling.v1.RunAlert",
        "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
    );
    configured.compile_fds(descriptors)?;
    Ok(())
}
