//! Schema of the worker configuration: the worker's name, its coordinator and the locations of its data.
//!
//! A run names a data set, never a path. This configuration maps names to local paths, and the mapping never
//! leaves the machine. The command-line crate reads the file and the environment.

pub mod addresses;
pub mod custom_algorithms;
pub mod memory;
pub mod policy;
pub mod pretrained;
pub mod provider;
pub mod secure;
pub(crate) mod submitters;

use custom_algorithms::AlgorithmPolicy;
use data::DataSource;
use engine::cuda::{DeviceSelection, Precision};
use identity::Token;
use platform::files;
use policy::SitePolicy;
use pretrained::PretrainedConfig;
use privacy::PrivacyBudget;
use proto::limits::DATASETS_MAX;
use provider::ProviderConfig;
use schemars::JsonSchema;
use secure::SecureConfig;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use spec::names::WorkerName;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};
pub use training::DataShard;
use training::objective;

/// A worker's configuration. Unknown keys are errors.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "each field is a configuration key")]
pub struct Config {
    /// Name of the worker, which must be unique in the fleet. Client state belongs to the name, so a worker
    /// that reconnects under it is treated as the same worker.
    pub name: WorkerName,
    /// Address of the coordinator as `https://HOST:PORT`, or `http://HOST:PORT` if it does not use TLS.
    /// With standby coordinators, list all addresses in an array or separate them with commas.
    /// Defaults to `https://127.0.0.1:7077`.
    #[serde(default = "default_coordinator", deserialize_with = "addresses::deserialize")]
    #[schemars(with = "addresses::AddressList")]
    pub coordinator: String,
    /// Allows unencrypted connections to other machines. Anyone on the network path could then read and
    /// modify models. Defaults to false.
    #[serde(default)]
    pub insecure: bool,
    /// Path of the worker's key and certificate, which are written at enrolment. Defaults to `identity.pem`
    /// in the state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub identity: Option<PathBuf>,
    /// Join token for the first start. It is a secret, so prefer the `STARLING__TOKEN` environment variable
    /// to a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub token: Option<Token>,
    /// File that contains a join token, such as a Kubernetes or Docker secret. Used only if `token` is not
    /// set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub token_file: Option<PathBuf>,
    /// Directory that stores client state between rounds. It is created if missing, and only one process may
    /// use it at a time. Defaults to `starling-worker`.
    #[serde(default = "default_state_dir")]
    #[schemars(extend("format" = "path"))]
    pub state_dir: PathBuf,
    /// Number of training threads. The default, 0, uses one per core. Results do not depend on it.
    #[serde(default)]
    pub threads: usize,
    /// Training device: `auto` (a GPU if one is usable, otherwise the CPU), `cpu`, `cuda` or `cuda:N`.
    /// Devices of the same kind give identical results. Defaults to `auto`.
    #[serde(default)]
    #[schemars(with = "String")]
    pub device: DeviceSelection,
    /// Precision of matrix products on a GPU: `f32`, `tf32` or `bf16`.
    #[serde(default)]
    pub precision: Precision,
    /// Exits once a run that this worker took part in has ended and no other run has work for it. Defaults to
    /// false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub until_done: bool,
    /// Keeps the final model and this site's metrics of each run in `state_dir`, for `starling worker export`
    /// and `starling worker results`. Defaults to true.
    #[serde(default = "yes")]
    pub keep_models: bool,
    /// Safetensors file that is replaced with the final model whenever a run finishes. It holds the
    /// personalised model if the run has one. Setting it implies `keep_models`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub final_model: Option<PathBuf>,
    /// Allows the worker to describe its tables and images to a run that has no schema. It then sends names,
    /// classes and exact sums over at least 5 rows. If false, such a run must include a schema in its run
    /// file. Defaults to true.
    #[serde(default = "yes")]
    pub describes_data: bool,
    /// Allows a run's metrics to show this worker's held-out scores under its name, in addition to the
    /// aggregate. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub tells_scores: bool,
    /// Address (`IP:PORT`) on which the worker serves `grpc.health.v1`, without encryption or authentication.
    /// Disabled by default.
    #[serde(default, deserialize_with = "address", skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "socket-address"))]
    pub health: Option<SocketAddr>,
    /// The data sets that this worker offers, by the name that runs use.
    #[serde(default, rename = "data", alias = "datasets")]
    #[schemars(extend("x-alias" = "datasets"))]
    pub datasets: BTreeMap<String, DataSource>,
    /// Custom models, by the name that runs use. Each one runs in a process that the worker starts.
    #[serde(default, rename = "model", skip_serializing_if = "BTreeMap::is_empty")]
    pub models: BTreeMap<String, objective::ProcessCommand>,
    /// Allows runs to fine-tune pretrained models. Without this section, such runs are declined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pretrained: Option<PretrainedConfig>,
    /// Providers of black-box models, which can only be queried, by the name that runs use.
    #[serde(default, rename = "provider", skip_serializing_if = "BTreeMap::is_empty")]
    pub providers: BTreeMap<String, ProviderConfig>,
    /// Total privacy budget across all runs, by the name of a data set or a custom model. Data with a budget
    /// is used only by runs in which workers add the noise themselves.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub budgets: BTreeMap<String, PrivacyBudget>,
    /// Custom algorithms that this worker is allowed to run.
    #[serde(default)]
    pub rules: AlgorithmPolicy,
    /// This worker's shard when a run partitions one data set among workers, as in demos and experiments.
    /// Omit it for a worker with its own data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<DataShard>,
    /// The site owner's settings for secure aggregation. Without this section, the worker cannot mask its
    /// updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure: Option<SecureConfig>,
    /// The site owner's limits on runs. Without this section, each of its keys has its default.
    #[serde(default, skip_serializing_if = "SitePolicy::is_default")]
    pub policy: SitePolicy,
    /// The data sets that [`Self::with_unnamed_people`] has found.
    #[serde(skip)]
    pub unnamed_people: std::collections::BTreeSet<String>,
    /// A program and its arguments, started without a shell when a run waits for your approval or ends. It reads one JSON
    /// object from standard input. Defaults to none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hook: Vec<String>,
    /// Also serves the owner's web console on loopback, and prints its link, as `starling worker console` does. Defaults to
    /// false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub console: bool,
}

/// A configuration value that parses but is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("worker configuration: `{key}` is {value}; expected {expected}")]
pub struct ConfigError {
    /// Name of the invalid key.
    pub key: &'static str,
    /// Value that was given.
    pub value: String,
    /// Description of the valid values.
    pub expected: String,
}

impl Config {
    /// Reads the join token from `token_file`, if that is set and a token is needed.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a token.
    pub fn read_token(&mut self) -> Result<(), ConfigError> {
        let Some(file) = self.token_file.as_ref().filter(|_| self.token.is_none()) else { return Ok(()) };
        let wrong = |error: &dyn std::fmt::Display| ConfigError {
            key: "token_file",
            value: format!("`{}` ({error})", file.display()),
            expected: "a file with the output of `starling token create`".into(),
        };
        if !file.exists() && self.identity_file().exists() {
            // The worker has enrolled and the token file has since been removed.
            return Ok(());
        }
        let text = files::read_settings(file).map_err(|error| wrong(&error))?;
        self.token = Some(text.trim().parse().map_err(|error: identity::TokenError| wrong(&error))?);
        Ok(())
    }

    /// Creates a configuration with the default value of every optional key.
    pub fn new(name: WorkerName) -> Self {
        Self {
            name,
            coordinator: default_coordinator(),
            insecure: false,
            identity: None,
            token: None,
            token_file: None,
            state_dir: default_state_dir(),
            threads: 0,
            device: DeviceSelection::default(),
            precision: Precision::default(),
            until_done: false,
            keep_models: true,
            final_model: None,
            describes_data: true,
            tells_scores: false,
            health: None,
            datasets: BTreeMap::new(),
            models: BTreeMap::new(),
            pretrained: None,
            providers: BTreeMap::new(),
            budgets: BTreeMap::new(),
            rules: AlgorithmPolicy::default(),
            share: None,
            secure: None,
            policy: SitePolicy::default(),
            unnamed_people: std::collections::BTreeSet::new(),
            hook: Vec::new(),
            console: false,
        }
    }

    /// Validates the constraints that the types do not enforce.
    ///
    /// # Errors
    /// Names the invalid key, its value and what was expected.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong = |key, value: String, expected: &str| {
            Err(ConfigError { key, value, expected: expected.to_owned() })
        };
        match addresses::parse(&self.coordinator) {
            Ok(urls) if self.insecure || !urls.iter().any(addresses::is_insecure) => {}
            Ok(_) => {
                let text = "https://HOST:PORT, or `insecure = true` on a network that you trust: without \
                            encryption anyone on the network path can read and change models";
                return wrong("coordinator", format!("`{}`", self.coordinator), text);
            }
            Err(expected) => {
                return wrong("coordinator", format!("`{}`", self.coordinator), &expected.to_string());
            }
        }
        self.check_site()
    }

    /// Validates the keys that do not concern the coordinator.
    pub fn check_site(&self) -> Result<(), ConfigError> {
        let wrong = |key, value: String, expected: &str| {
            Err(ConfigError { key, value, expected: expected.to_owned() })
        };
        if let Some(DataShard { index, of }) = self.share
            && index >= of
        {
            return wrong("shard", format!("index {index} of {of}"), "an index below `of`");
        }
        let exact = &self.policy.exact_analysis_data;
        if let Some(name) = exact.iter().find(|name| !self.datasets.contains_key(*name)) {
            return wrong("policy.exact_analysis_data", format!("`{name}`"), "names of `[data]` sections");
        }
        for (name, budget) in &self.budgets {
            if name.parse::<spec::names::RunId>().is_err() {
                return wrong(
                    "budgets",
                    format!("for `{name}`"),
                    "the name of a data set or of a custom model",
                );
            }
            if budget.delta() <= 0.0 {
                return wrong("budgets", format!("δ = 0 for `{name}`"), "a `delta` above 0");
            }
        }
        for (name, model) in &self.models {
            if name.parse::<spec::names::RunId>().is_err() {
                return wrong("model", format!("`{name}`"), "letters, digits, `-`, `_` and `.`, at most 64");
            }
            if model.command.is_empty() {
                return wrong(
                    "model",
                    format!("`{name}` without a program"),
                    "`command = [\"python\", \"client.py\"]`",
                );
            }
        }
        for (name, provider) in &self.providers {
            provider.check(name, self.insecure)?;
            if let Some(unknown) = provider.data.iter().find(|data| !self.datasets.contains_key(*data)) {
                return wrong(
                    "provider",
                    format!("`data` with `{unknown}` for `{name}`"),
                    "names of `[data]`",
                );
            }
        }
        if self.datasets.len() > DATASETS_MAX {
            let most = format!("at most {DATASETS_MAX} data sets");
            return wrong("data", format!("{} data sets", self.datasets.len()), &most);
        }
        check_final_model(self.final_model.as_deref())?;
        self.policy.check()?;
        self.secure.as_ref().map_or(Ok(()), SecureConfig::check)
    }

    /// Returns whether the worker downloads and stores final models.
    pub fn keeps_results(&self) -> bool {
        self.keep_models || self.final_model.is_some()
    }

    /// Returns whether the connection to the coordinator uses TLS.
    pub fn is_encrypted(&self) -> bool {
        addresses::parse(&self.coordinator).is_ok_and(|urls| urls[0].scheme_str() == Some("https"))
    }

    /// Path of the worker's key and certificate.
    pub fn identity_file(&self) -> PathBuf {
        self.identity.clone().unwrap_or_else(|| self.state_dir.join("identity.pem"))
    }

    /// Returns the number of training threads: the configured value, or one per core.
    pub fn training_threads(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        if self.threads == 0 { cores() } else { self.threads }
    }
}

/// Checks the path of `final_model` at the start, so that a mistake is not discovered after the run.
pub fn check_final_model(file: Option<&Path>) -> Result<(), ConfigError> {
    let Some(file) = file else { return Ok(()) };
    let has_folder = file.parent().is_some_and(|folder| folder.as_os_str().is_empty() || folder.is_dir());
    if has_folder && !file.is_dir() {
        return Ok(());
    }
    let expected = "the path of a file in an existing folder".to_owned();
    Err(ConfigError { key: "final_model", value: format!("`{}`", file.display()), expected })
}

/// Returns whether a URL's host is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong =
        |_| D::Error::custom(format!("`{text}` is not an address; expected IP:PORT, e.g. 127.0.0.1:7081"));
    text.parse().map(Some).map_err(wrong)
}

fn default_coordinator() -> String {
    "https://127.0.0.1:7077".into()
}
fn yes() -> bool {
    true
}
fn default_state_dir() -> PathBuf {
    PathBuf::from("starling-worker")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        Config::new("w1".parse().unwrap())
    }

    #[test]
    fn defaults_are_valid_and_survive_serde() {
        config().check().unwrap();
        let text = serde_json::to_string(&config()).unwrap();
        assert_eq!(serde_json::from_str::<Config>(&text).unwrap(), config());
        assert_eq!(serde_json::from_str::<Config>(r#"{"name":"w1"}"#).unwrap(), config());
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        let error = Config { coordinator: "ftp://x".into(), ..config() }.check().unwrap_err().to_string();
        assert!(error.contains("`coordinator`") && error.contains("ftp://x"), "{error}");
        for local in ["http://127.0.0.1:1", "http://localhost:1", "http://[::1]:1", "https://far.example:1"] {
            Config { coordinator: local.into(), ..config() }.check().unwrap();
        }
        let far = Config { coordinator: "http://far.example:1".into(), ..config() };
        let error = far.check().unwrap_err().to_string();
        assert!(error.contains("insecure = true") && error.contains("https://"), "{error}");
        Config { insecure: true, ..far }.check().unwrap();
        let error = Config { share: Some(DataShard { index: 3, of: 3 }), ..config() }.check().unwrap_err();
        assert!(error.to_string().contains("index 3 of 3"), "{error}");
        let ward =
            r#"{"name":"w1","provider":{"ward":{"url":"https://far.example","data":["scan"],"queries":1}}}"#;
        let error = serde_json::from_str::<Config>(ward).unwrap().check().unwrap_err().to_string();
        assert!(error.contains("`scan` for `ward`; expected names of `[data]`"), "{error}");
        let error = serde_json::from_str::<Config>(r#"{"name":"w1","thread":2}"#).unwrap_err().to_string();
        assert!(error.contains("thread"), "{error}");
        let error =
            serde_json::from_str::<Config>(r#"{"name":"w1","health":"7081"}"#).unwrap_err().to_string();
        assert!(error.contains("`7081`") && error.contains("127.0.0.1:7081"), "{error}");
        assert!(serde_json::from_str::<Config>(r#"{"name":"../w1"}"#).is_err());
    }
}
