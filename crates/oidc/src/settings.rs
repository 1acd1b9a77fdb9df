//! The settings of an OpenID Connect provider.

use crate::OidcError;
use http::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{net::IpAddr, num::NonZeroU64, path::PathBuf};

/// An OpenID Connect provider, and the client that is registered there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ProviderSettings {
    /// The provider's issuer URL, exactly as in its tokens. It must use HTTPS, unless it is on loopback.
    pub issuer: String,
    /// The id of the client that is registered at the provider.
    pub client_id: String,
    /// A file with the secret of `client_id`. Without it, the client is public.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub client_secret_file: Option<PathBuf>,
    /// The id of the public client that `starling login` uses. Default: `client_id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_client_id: Option<String>,
    /// The scopes to request in addition to `openid`. Default: `profile` and `email`.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// The claim of the ID token that lists a person's groups. Dots select a nested claim, as in
    /// `realm_access.roles`. Default: `groups`.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// The claim that identifies a person for good. Set `oid` for Entra ID, whose `sub` differs between clients. People
    /// must be unable to choose its value, and changing this key gives everyone a new identity. Default: `sub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_claim: Option<String>,
    /// A PEM file with the authorities that may certify the provider. Default: those of the system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub ca_file: Option<PathBuf>,
    /// The timeout of each request to the provider, in seconds. Default: 10.
    #[serde(default = "default_timeout")]
    pub timeout_s: NonZeroU64,
}

fn default_scopes() -> Vec<String> {
    vec!["profile".into(), "email".into()]
}

fn default_groups_claim() -> String {
    "groups".into()
}

fn default_timeout() -> NonZeroU64 {
    NonZeroU64::MIN.saturating_add(9)
}

impl ProviderSettings {
    /// Returns the default settings for a public client.
    pub fn new(issuer: impl Into<String>, client_id: impl Into<String>) -> Self {
        Self {
            issuer: issuer.into(),
            client_id: client_id.into(),
            client_secret_file: None,
            device_client_id: None,
            scopes: default_scopes(),
            groups_claim: default_groups_claim(),
            subject_claim: None,
            ca_file: None,
            timeout_s: default_timeout(),
        }
    }

    /// Returns the id of the client for the device flow.
    pub fn device_client(&self) -> &str {
        self.device_client_id.as_deref().unwrap_or(&self.client_id)
    }

    /// Validates the settings without reading files or contacting the provider.
    pub fn check(&self) -> Result<(), OidcError> {
        let invalid = |key, problem| Err(OidcError::Setting { key, problem });
        if !self.allows_url(&self.issuer) || self.issuer.contains(['?', '#', '@']) {
            let problem = format!(
                "`{}` is not an HTTPS URL without a query. Write one such as `https://login.example.org/realms/fl`. \
                 Plain HTTP is allowed only on loopback",
                self.issuer
            );
            return invalid("issuer", problem);
        }
        let required = [
            ("client_id", self.client_id.as_str()),
            ("device_client_id", self.device_client()),
            ("groups_claim", &self.groups_claim),
        ];
        if let Some((key, _)) = required.into_iter().find(|(_, value)| value.is_empty()) {
            return invalid(key, "the value is empty. Copy it from the provider's settings".into());
        }
        match self.scopes.iter().find(|scope| scope.is_empty() || scope.contains(char::is_whitespace)) {
            Some(scope) => invalid("scopes", format!("`{scope}` is not one scope. List each one separately")),
            None => Ok(()),
        }
    }

    /// Returns whether `url` may be used. Plain HTTP needs both the URL and the issuer to be on loopback.
    pub(crate) fn allows_url(&self, url: &str) -> bool {
        let is_https = url.parse::<Uri>().is_ok_and(|url| url.scheme_str() == Some("https"));
        is_https || (is_plain_loopback(url) && is_plain_loopback(&self.issuer))
    }
}

pub(crate) fn is_plain_loopback(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    url.scheme_str() == Some("http")
        && (host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_allowed_only_on_loopback() {
        for issuer in
            ["https://login.example.org/a", "http://127.0.0.1:9", "http://localhost", "http://[::1]:9"]
        {
            assert_eq!(ProviderSettings::new(issuer, "c").check(), Ok(()), "{issuer}");
        }
        for issuer in
            ["http://example.org", "http://localhost.example.org", "example.org", "https://a/?b", ""]
        {
            let error = ProviderSettings::new(issuer, "c").check().unwrap_err().to_string();
            assert!(error.starts_with(&format!("`issuer`: `{issuer}`")), "{error}");
        }
    }

    #[test]
    fn a_remote_provider_cannot_name_a_plain_endpoint() {
        assert!(!ProviderSettings::new("https://example.org", "c").allows_url("http://127.0.0.1/token"));
        assert!(!ProviderSettings::new("http://127.0.0.1", "c").allows_url("http://example.org/token"));
    }
}
