//! Generates the protocol's Rust code. `protox` parses the `.proto` files, so that no `protoc` is needed.

use prost::Message;
use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=starling");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let files = ["access", "catalogue", "fleet", "operator", "peer_network", "peers", "projects", "provider"]
        .map(|name| format!("starling/v1/{name}.proto"));
    let protocol = protox::compile(files, ["."])?;
    fs::write(out.join("starling.bin"), protocol.encode_to_vec())?;
    Ok(generator().compile_fds(protocol)?)
}

fn generator() -> tonic_prost_build::Builder {
    const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)]";
    tonic_prost_build::configure()
        .bytes(".starling.v1.Chunk.data")
        .bytes(".starling.v1.InlineVector.data")
        .bytes(".starling.v1.TunnelFrame.data")
        // Use `BTreeMap`, because the iteration order of a `HashMap` differs between processes.
        .btree_map(".")
        // Coordinators and workers persist signatures, so the type must be serialisable.
        .type_attribute(".starling.v1.RunSignature", SERDE)
        // A private run stores the shards of its workers.
        .type_attribute(".starling.v1.DataShard", SERDE)
        // Sites and coordinators store catalogue entries.
        .type_attribute(".starling.v1.CatalogueEntry", format!("{SERDE} #[serde(default)]"))
        .type_attribute(".starling.v1.CatalogueColumn", SERDE)
        .type_attribute(".starling.v1.CatalogueBudget", SERDE)
        // Alerts are part of the event log and of JSON output.
        .type_attribute(".starling.v1.RunAlert", format!("{SERDE} #[serde(default)]"))
}
