//! Schema of the peer configuration: the peer's identity, its run and how to find other peers.

use data::DataSource;
use engine::cuda::{DeviceSelection, Precision};
use identity::{Identity, Role};
use privacy::PrivacyBudget;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use site::{
    ConfigError, DataShard,
    config::{
        custom_algorithms::AlgorithmPolicy,
        policy::{ANY_MODEL, AllowedRuns, SitePolicy},
        pretrained::PretrainedConfig,
    },
};
use spec::{RunSpec, names::WorkerName};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};
use training::objective::ProcessCommand;

/// Returns the settings that the site layer and the trainer read, which are those of a worker.
pub fn site_config(settings: &Config) -> site::Config {
    site::Config {
        coordinator: "peers".to_owned(),
        state_dir: settings.state_dir.clone(),
        threads: settings.threads,
        datasets: settings.datasets.clone(),
        models: settings.models.clone(),
        pretrained: settings.pretrained.clone(),
        rules: settings.rules.clone(),
        share: settings.share,
        policy: settings.policy.clone(),
        budgets: settings.budgets.clone(),
        device: settings.device,
        precision: settings.precision,
        describes_data: settings.describes_data.unwrap_or(true),
        tells_scores: settings.tells_scores,
        ..site::Config::new(settings.name.clone())
    }
}

/// Returns the settings under which the owner reviews proposed runs.
pub fn review_config(settings: &Config) -> site::Config {
    requiring_consent(site_config(settings))
}

/// Requires the owner's approval, unless the policy already limits runs to those of listed submitters.
pub(crate) fn requiring_consent(mut site: site::Config) -> site::Config {
    if !site::consent::is_required(&site) {
        site.policy.runs = AllowedRuns::Approved;
    }
    site
}

/// Binds the site's settings to the `offered` custom models. Unless the policy names another ledger, the model of the
/// `configured` run is charged to that run's `data.name`, whichever run uses it.
pub(crate) fn bind_site(
    settings: &Config,
    configured: &RunSpec,
    offered: &[String],
) -> Result<site::Config, ConfigError> {
    let mut site = site_config(settings);
    if let Some(model) = configured.external().filter(|_| !spec::pretrained::is_pretrained(configured))
        && offered.iter().any(|name| *name == model.name || name == ANY_MODEL)
    {
        let policy = &mut site.policy;
        let name = if offered.contains(&model.name) || policy.models.contains_key(&model.name) {
            &model.name
        } else {
            ANY_MODEL
        };
        policy
            .models
            .entry(name.to_owned())
            .or_default()
            .data
            .get_or_insert_with(|| configured.data.name.clone());
    }
    site.bind_models(offered)
}

/// Returns whether `caller` holds this peer's own key.
pub(crate) fn is_owner(settings: &Config, caller: &Identity) -> bool {
    caller.role == Role::Peer && caller.name == settings.name.as_str()
}

pub(crate) fn may_read_models(settings: &Config, caller: &Identity) -> bool {
    let matches = |entry: &String| {
        parse_reader(entry)
            .is_some_and(|(role, name)| role == caller.role && [&caller.name, "*"].contains(&name))
    };
    is_owner(settings, caller) || settings.model_readers.iter().any(matches)
}

fn parse_reader(entry: &str) -> Option<(Role, &str)> {
    let (role, name) = entry.split_once(' ')?;
    (name == "*" || name.parse::<WorkerName>().is_ok()).then_some((role.parse().ok()?, name))
}

/// Validates a peer's settings, including the keys that [`Config::check`] cannot see.
///
/// # Errors
/// Names the invalid key, its value and what was expected.
pub fn check_settings(settings: &Config) -> Result<(), ConfigError> {
    if let (Some(_), Some(list)) = (&settings.members, &settings.revoked) {
        let expected =
            "no revocation list together with `members`; delete the member's entry instead".to_owned();
        return Err(ConfigError { key: "revoked", value: format!("`{}`", list.display()), expected });
    }
    if let Some(entry) = settings.model_readers.iter().find(|entry| parse_reader(entry).is_none()) {
        let expected = "a role and a name, such as \"operator audit\" or \"peer *\"".to_owned();
        return Err(ConfigError { key: "model_readers", value: format!("{entry:?}"), expected });
    }
    site_config(settings).check_site()?;
    if let Some(address) =
        settings.advertise.as_ref().filter(|address| super::split_address(address).is_none())
    {
        return Err(ConfigError {
            key: "advertise",
            value: format!("`{address}`"),
            expected: "HOST:PORT".to_owned(),
        });
    }
    settings.check()
}

/// A peer's configuration. Unknown keys are errors.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of the peer. It must be unique in the run and match the name in the peer's certificate.
    pub name: WorkerName,
    /// Path of the run file, which must have the same content on every peer. Members can propose further runs.
    #[schemars(extend("format" = "path"))]
    pub run: PathBuf,
    /// Address on which to listen for other peers. Defaults to `127.0.0.1:7079`.
    #[serde(default = "default_listen")]
    #[schemars(extend("format" = "socket-address"))]
    pub listen: SocketAddr,
    /// Peers to contact to discover the others, as `HOST:PORT`. One reachable peer is enough. If the list is
    /// empty, this peer waits to be contacted.
    #[serde(default)]
    pub bootstrap: Vec<String>,
    /// Path of the peer's key and certificate, created by `starling peer init` or `starling ca peer`.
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
    /// Exits once the members have the final model. Defaults to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub until_done: bool,
    /// Safetensors file that is replaced with the final model whenever a run finishes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub final_model: Option<PathBuf>,
    /// `HOST:PORT` at which other peers reach this one. A host name is resolved for each connection. Defaults to
    /// `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// File whose `[[member]]` entries pin the accepted certificates. It may be the run file, and is reloaded when it
    /// changes. Default: all certificates from the authority of `identity` are accepted.
    #[schemars(extend("format" = "path"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<PathBuf>,
    /// The site owner's limits on runs, as for a worker. A run that another member proposes always needs the owner's
    /// approval or a listed submitter's signature.
    #[serde(default, skip_serializing_if = "SitePolicy::is_default")]
    pub policy: SitePolicy,
    /// Total privacy budget across all runs, by the name of a data set or of a custom model's ledger. Data with a budget
    /// is used only by private runs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub budgets: BTreeMap<String, PrivacyBudget>,
    /// Training device: `auto` (a GPU if one is usable, otherwise the CPU), `cpu`, `cuda` or `cuda:N`. Defaults to `auto`.
    #[schemars(with = "String")]
    #[serde(default)]
    pub device: DeviceSelection,
    /// Precision of matrix products on a GPU: `f32`, `tf32` or `bf16`.
    #[serde(default)]
    pub precision: Precision,
    /// Allows the peer to describe its tables and images to a run that has no schema. Defaults to true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub describes_data: Option<bool>,
    /// Shows this site's loss and held-out scores in its status to members, operators and observers. Defaults to false.
    #[serde(default)]
    pub tells_scores: bool,
    /// Other identities that may download this peer's models, as `"ROLE NAME"` or `"ROLE *"`. Defaults to none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub model_readers: Vec<String>,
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
            return wrong("shard", format!("index {index} of {of}"), "an index below `of`");
        }
        site::config::check_final_model(self.final_model.as_deref())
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
