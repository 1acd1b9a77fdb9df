//! Tests that every sample in deploy/ parses, and that the annotated samples document every key.

use crate::{
    daemons::{coordinator, relay},
    inputs::run_file::read_spec,
    runtime::{config::ConfigLayers, worker_config},
};
use causes::CommandError;
use identity::{Fingerprint, Token};
use serde_json::Value;
use spec::aliases::{CONFIGURATION, RUN_FILE};
use std::path::{Path, PathBuf};

fn deploy(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(path)
}

fn check(file: &Path) -> Result<(), CommandError> {
    let name = file.file_name().unwrap().to_string_lossy().into_owned();
    match name.split(['.', '-']).next() {
        Some("coordinator") => coordinator::configure(&ConfigLayers::read(file)?).map(drop),
        Some("worker") => {
            // Paths that containers mount do not exist here, so substitute a token file.
            let token = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&token, Token::create(Fingerprint::from_certificate(b"an authority")).text())
                .unwrap();
            // Allowed text match: a sample configuration.
            let is_mounted = std::fs::read_to_string(file).unwrap().contains("\ntoken_file = ");
            let layers = ConfigLayers::read(file)?.flag("token_file", is_mounted.then(|| token.path()));
            worker_config::configure(&layers).map(drop)
        }
        Some("relay") => relay::configure(&ConfigLayers::read(file)?).map(drop),
        Some("peer") => crate::daemons::peer::configure(&ConfigLayers::read(file)?).map(drop),
        Some("run") => read_spec(file).map(drop),
        _ => Err(CommandError::usage("nothing reads a file of this name")),
    }
}

#[test]
fn every_sample_parses_without_errors() {
    let mut files = 0;
    for folder in ["samples", "compose", "peers"] {
        for entry in std::fs::read_dir(deploy(folder)).unwrap() {
            let file = entry.unwrap().path();
            // Skip the files of other programs.
            if file.extension().is_none_or(|ending| ending != "toml") {
                continue;
            }
            check(&file).unwrap_or_else(|failure| panic!("{}: {failure}", file.display()));
            files += 1;
        }
    }
    assert!(files >= 8, "{files} samples");
}

/// Collects the dotted paths of the keys of nested objects, except those under `skip`.
fn keys(value: &Value, skip: &[&str], prefix: &str, found: &mut Vec<String>) {
    for (key, inner) in
        value.as_object().into_iter().flatten().filter(|(key, _)| !skip.contains(&key.as_str()))
    {
        found.push(format!("{prefix}{key}"));
        keys(inner, skip, &format!("{prefix}{key}."), found);
    }
}

fn assert_explains(sample: &str, value: &Value, skip: &[&str]) {
    let text = std::fs::read_to_string(deploy(sample)).unwrap();
    let mut all = Vec::new();
    keys(value, skip, "", &mut all);
    assert!(all.len() > 3);
    let aliases = if sample.starts_with("samples/run") { RUN_FILE } else { CONFIGURATION };
    for path in all {
        let path = aliases.standard_path(&path);
        let key = path.rsplit('.').next().unwrap();
        let there =
            [format!("{key} = "), format!("[{key}]"), format!("[{key}.")].iter().any(|t| text.contains(t));
        assert!(there, "{sample} does not explain `{key}`");
    }
}

#[test]
fn annotated_samples_have_every_key() {
    let config = serde_json::to_value(::coordinator::Config::default()).unwrap();
    assert_explains("samples/coordinator.toml", &config, &[]);
    let own = serde_json::json!({"listen": 0, "plaintext": 0, "insecure": 0, "threads": 0, "data": {}, "shapes": {}});
    assert_explains("samples/coordinator.toml", &own, &[]);
    let schema = schemars::schema_for!(relay::RelaySettings).to_value();
    let own: serde_json::Map<String, Value> =
        schema["properties"].as_object().unwrap().keys().map(|key| (key.clone(), Value::Null)).collect();
    // The sample omits `token`, which is better passed in the environment.
    assert_explains("samples/relay.toml", &own.into(), &["token"]);
    let mut config = ::site::Config::new("w".parse().unwrap());
    config.share = Some(::site::DataShard { index: 0, of: 1 });
    config.health = Some(std::net::SocketAddr::from(([127, 0, 0, 1], 7081)));
    let secure = ::site::secure::SecureConfig::new(masks::FederationSecret([0; 32]));
    config.secure = Some(::site::secure::SecureConfig { known: Some("known.toml".into()), ..secure });
    let round_seconds = std::num::NonZeroU64::new(1);
    config.policy = ::site::config::policy::SitePolicy { round_seconds, ..Default::default() };
    assert_explains("samples/worker.toml", &serde_json::to_value(config).unwrap(), &[]);
    let peer: ::peer::Config = ConfigLayers::read(&deploy("samples/peer.toml")).unwrap().extract().unwrap();
    assert_explains("samples/peer.toml", &serde_json::to_value(&peer).unwrap(), &["digits"]);
    let (_, spec) = read_spec(&deploy("samples/run-decentralised.toml")).unwrap();
    let topology = serde_json::to_value(spec.topology.unwrap()).unwrap();
    assert_explains("samples/run-decentralised.toml", &serde_json::json!({ "topology": topology }), &[]);
    let (_, spec) = read_spec(&deploy("samples/run.toml")).unwrap();
    assert_explains("samples/run.toml", &serde_json::to_value(spec).unwrap(), &[]);
}
