//! Providers of models that only answer: where they are, what may be asked of them, and who asks.
//!
//! A run names a provider; the worker's configuration says what that means on this machine. Address and key never travel.
//! Everything that is asked costs somebody money, so the budget is the first thing that a question meets.

mod budget;
mod client;
mod exchange;
mod grpc;
mod http;
mod patient;
#[cfg(test)]
mod tests;

pub use budget::used;
pub(crate) use budget::used_openly;
pub(crate) use client::Client;
pub use patient::{Patient, PatientError};

use crate::{Config, ConfigError, config::is_loopback};
use engine::Answers;
use serde::{Deserialize, Serialize};
use std::{cmp::Ordering, collections::BTreeMap, path::PathBuf, sync::Arc};
use tonic::codegen::http::Uri;

/// Language of a provider.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// JSON over HTTP/1.1.
    #[default]
    Http,
    /// `starling.v1.Provider`.
    Grpc,
}

/// A provider, as `[provider.NAME]` of a worker's configuration describes it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProviderConfig {
    /// Address that answers questions.
    pub url: String,
    /// What is spoken there.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub protocol: Protocol,
    /// Data sets whose examples may go there. A run file names a data set and a provider, and its author is not their owner.
    pub data: Vec<String>,
    /// Name of the environment variable that holds the key, which is sent as a bearer token; absent: none is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_env: Option<String>,
    /// The most inputs that this worker ever asks for, over all runs.
    pub queries: u64,
    /// The most inputs in a minute; absent: as fast as it answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_minute: Option<u32>,
    /// The most inputs in a request.
    #[serde(default = "default_batch")]
    pub batch: usize,
    /// Certificates (PEM) of whoever vouches for the provider; absent: those that this machine trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// Smallest and largest number that the provider takes; inputs are cut off there once the prompt is on them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<[f32; 2]>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_usual(protocol: &Protocol) -> bool {
    *protocol == Protocol::default()
}

fn default_batch() -> usize {
    32
}

impl ProviderConfig {
    /// Checks what the types cannot say. `insecure`: whether records may travel in clear.
    pub(crate) fn check(&self, name: &str, insecure: bool) -> Result<(), ConfigError> {
        let wrong = |value: String, expected: &str| {
            let value = format!("{value} for `{name}`");
            Err(ConfigError { key: "provider", value, expected: expected.to_owned() })
        };
        if name.parse::<proto::names::RunId>().is_err() {
            return wrong("a name".into(), "letters, digits, `-`, `_` and `.`, at most 64");
        }
        let uri = self.url.parse::<Uri>().ok();
        if uri.as_ref().and_then(Uri::authority).is_some_and(|authority| authority.as_str().contains('@')) {
            let text = "a `url` without them, and a `key_env`: the variable that holds the provider's key";
            return wrong("a user or password in the `url`".into(), text);
        }
        match uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri.host()?))) {
            Some(("https", _)) => {}
            Some(("http", host)) if insecure || is_loopback(host) => {}
            Some(("http", _)) => {
                let text = "https://HOST/PATH, or `insecure = true` on a network that you trust: every record goes there";
                return wrong(format!("`url = \"{}\"`", self.url), text);
            }
            _ => return wrong(format!("`url = \"{}\"`", self.url), "https://HOST:PORT/PATH"),
        }
        if self.protocol == Protocol::Grpc && uri.is_some_and(|uri| uri.path() != "/") {
            return wrong(
                format!("`url = \"{}\"`", self.url),
                "https://HOST:PORT without a path, since gRPC has its own",
            );
        }
        if self.batch == 0 || self.per_minute == Some(0) {
            return wrong("0 inputs".into(), "a `batch` and a `per_minute` of at least 1");
        }
        if self.range.is_some_and(|[least, most]| least.partial_cmp(&most) != Some(Ordering::Less)) {
            return wrong(format!("`range = {:?}`", self.range.unwrap_or_default()), "[SMALLEST, LARGEST]");
        }
        Ok(())
    }
}

/// Makes a client for each provider of a configuration. Nothing is asked yet.
///
/// # Errors
/// If a key is not there, or certificates cannot be read.
pub(crate) fn clients(config: &Config) -> Result<BTreeMap<String, Arc<dyn Answers>>, String> {
    let mut clients = BTreeMap::new();
    for (name, provider) in &config.providers {
        let client = Client::new(name, provider, config);
        let client = client.map_err(|why| format!("provider `{name}`: {why}"))?;
        clients.insert(name.clone(), Arc::new(client) as Arc<dyn Answers>);
    }
    Ok(clients)
}
