//! Schema of the peer configuration: the peer's identity, its run and how to find other peers.

use crate::{ConfigError, DataShard, custom_algorithms::AlgorithmPolicy, pretrained::PretrainedConfig};
use data::DataSource;
use proto::names::WorkerName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};
use training::objective::ProcessCommand;

/// All settings of a peer. Deserialise them, or convert a [`Config`].
pub type Settings = proto::spec::added_keys::ExtendedConfig<Config, AddedKeys>;

/// The keys that are newer than [`Config`]. Each is a private field that is renamed to its dotted path.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct AddedKeys {}

/// A peer's configuration. Unknown keys are errors.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of the peer. It must be unique in the run and match the name in the peer's certificate.
    pub name: WorkerName,
    /// Path of the run file, which must have the same content on every peer.
    #[schemars(extend("format" = "path"))]
    pub run: PathBuf,
    /// Address on which to listen for other peers. Defaults to `127.0.0.1:7079`.
    #[serde(default = "default_listen")]
    #[schemars(extend("format" = "socket-address"))]
    pub listen: SocketAddr,
    /// Address at which other peers reach this one. Defaults to `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "socket-address"))]
    pub advertise: Option<SocketAddr>,
    /// Peers to contact to discover the others, as `HOST:PORT`. One reachable peer is enough. If the list is
    /// empty, this peer waits to be contacted.
    #[serde(default)]
    pub bootstrap: Vec<String>,
    /// Path of the peer's key and certificate, created by `starling ca peer`.
    #[schemars(extend("format" = "path"))]
    pub identity: PathBuf,
    /// Path of a certificate revocation list, created by `starling ca revoke`. It is reloaded when it
    /// changes. Peers forward the list to each other, so only one needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub revoked: Option<PathBuf>,
    /// Directory for the peer's state, metrics and model. It is created if missing, and only one process may
    /// use it at a time. Defaults to `starling-peer`.
    #[serde(default = "default_state_dir")]
    #[schemars(extend("format" = "path"))]
    pub state_dir: PathBuf,
    /// Directory for the privacy ledgers. Ledgers outlive runs, so use the same directory for every run on
    /// the same data. Defaults to `state_dir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub ledger_dir: Option<PathBuf>,
    /// Number of training threads. The default, 0, uses one per core. Results do not depend on it.
    #[serde(default)]
    pub threads: usize,
    /// The peer's data sets, by the name that runs use.
    #[serde(default, rename = "data")]
    pub datasets: BTreeMap<String, DataSource>,
    /// Custom models, by the name that runs use. Each one runs in a process that the peer starts.
    #[serde(default, rename = "model", skip_serializing_if = "BTreeMap::is_empty")]
    pub models: BTreeMap<String, ProcessCommand>,
    /// Allows the run to fine-tune a pretrained model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pretrained: Option<PretrainedConfig>,
    /// Custom algorithms that this peer is allowed to run.
    #[serde(default)]
    pub rules: AlgorithmPolicy,
    /// Safetensors file with the initial weights, which must be the same on all peers. Defaults to the
    /// model's own initial weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub weights: Option<PathBuf>,
    /// This peer's shard when a run partitions one data set among peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<DataShard>,
    /// Exits once all peers have completed all rounds. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub until_done: bool,
    /// Safetensors file to which the peer writes its last model when it exits through `until_done`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub final_model: Option<PathBuf>,
}

impl Config {
    /// Validates the constraints that the types do not enforce.
    ///
    /// # Errors
    /// Names the invalid key, its value and what was expected.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong = |key, value: String, expected: &str| {
            Err(ConfigError { key, value, expected: expected.to_owned() })
        };
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            let text = "an address that others can reach, or `advertise` in addition";
            return wrong("listen", format!("`{}`", self.listen), text);
        }
        let bad = |address: &&String| {
            let port = address.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then_some(port));
            port.is_none_or(|port| port.parse::<u16>().is_err())
        };
        if let Some(address) = self.bootstrap.iter().find(bad) {
            return wrong("bootstrap", format!("`{address}`"), "HOST:PORT");
        }
        if let Some(DataShard { index, of }) = self.share
            && index >= of
        {
            return wrong("share", format!("index {index} of {of}"), "an index below `of`");
        }
        crate::config::check_final_model(self.final_model.as_deref())
    }

    /// Converts this configuration into the worker configuration that the trainer reads.
    pub(crate) fn for_training(&self) -> crate::Config {
        crate::Config {
            threads: self.threads,
            datasets: self.datasets.clone(),
            models: self.models.clone(),
            pretrained: self.pretrained.clone(),
            share: self.share,
            keep_models: false,
            ..crate::Config::new(self.name.clone())
        }
    }
}

fn default_listen() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7079))
}
fn default_state_dir() -> PathBuf {
    PathBuf::from("starling-peer")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        serde_json::from_str(r#"{"name":"p1","run":"run.toml","identity":"p1.pem"}"#).unwrap()
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        config().check().unwrap();
        let text = serde_json::to_string(&config()).unwrap();
        assert_eq!(serde_json::from_str::<Config>(&text).unwrap(), config());
        let everywhere: SocketAddr = "0.0.0.0:1".parse().unwrap();
        let error = Config { listen: everywhere, ..config() }.check().unwrap_err().to_string();
        assert!(error.contains("advertise"), "{error}");
        Config { listen: everywhere, advertise: Some("10.0.0.1:1".parse().unwrap()), ..config() }
            .check()
            .unwrap();
        for wrong in ["host", ":7", "host:x", "https://host"] {
            let error = Config { bootstrap: vec![wrong.into()], ..config() }.check().unwrap_err().to_string();
            assert!(error.contains(wrong) && error.contains("HOST:PORT"), "{error}");
        }
        let error = Config { share: Some(DataShard { index: 2, of: 2 }), ..config() }.check().unwrap_err();
        assert!(error.to_string().contains("index 2 of 2"));
        assert!(serde_json::from_str::<Config>(r#"{"name":"p","run":"r","identity":"i","dat":{}}"#).is_err());
    }
}
