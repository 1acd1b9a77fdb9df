//! The `[providers]` section: the addresses, keys and budgets of black-box model providers.

use super::is_loopback;
use crate::ConfigError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{cmp::Ordering, path::PathBuf};
use tonic::codegen::http::Uri;

/// Protocol that a provider uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProviderProtocol {
    /// JSON over HTTP/1.1.
    #[default]
    Http,
    /// The gRPC service `starling.v1.Provider`.
    Grpc,
}

/// A provider of a black-box model, and the limits on what the worker sends to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderConfig {
    /// URL of the provider's scoring endpoint.
    pub url: String,
    /// Protocol of the endpoint: `http` (the default) or `grpc`.
    #[serde(default, skip_serializing_if = "is_default_protocol")]
    #[schemars(!skip_serializing_if)]
    pub protocol: ProviderProtocol,
    /// Data sets whose examples may be sent to this provider. The list stops a run's author from sending any
    /// other data there.
    pub data: Vec<String>,
    /// Name of the environment variable that holds the API key, which is sent as a bearer token. By default
    /// no key is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_env: Option<String>,
    /// Maximum total number of inputs that this worker sends, across all runs.
    pub queries: u64,
    /// Maximum number of inputs per minute. No limit by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_minute: Option<u32>,
    /// Maximum number of inputs per request. Defaults to 32.
    #[serde(default = "default_batch")]
    pub batch: usize,
    /// PEM file with the certificate authorities to trust for this provider. Defaults to the system's trust
    /// store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Minimum and maximum input values that the provider accepts. Inputs are clamped to this range after the
    /// prompt is added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<[f32; 2]>,
}

impl ProviderConfig {
    /// Validates the constraints that the types do not enforce. `insecure` allows records to be sent
    /// unencrypted.
    pub fn check(&self, name: &str, insecure: bool) -> Result<(), ConfigError> {
        let wrong = |value: String, expected: &str| {
            let value = format!("{value} for `{name}`");
            Err(ConfigError { key: "provider", value, expected: expected.to_owned() })
        };
        if name.parse::<spec::names::RunId>().is_err() {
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
        if self.protocol == ProviderProtocol::Grpc && uri.is_some_and(|uri| uri.path() != "/") {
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

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_default_protocol(protocol: &ProviderProtocol) -> bool {
    *protocol == ProviderProtocol::default()
}

fn default_batch() -> usize {
    32
}
