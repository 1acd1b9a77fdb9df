//! Protocol-independent requests, responses and errors for model providers.

use super::{ProviderProtocol, grpc::GrpcProvider, http::HttpProvider};
use crate::config::provider::ProviderConfig;
use identity::{Connector, ProxyDialer};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc, time::Duration};
use tonic::codegen::http::Uri;

/// Timeout for a response.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);
/// Upper limit on a retry delay that a provider requests.
pub(super) const LONGEST_WAIT: Duration = Duration::from_hours(24);
/// Maximum size of a response in bytes, excluding its scores.
pub(super) const ANSWER_BYTES: usize = 64 * 1024;
/// Prefix of the authorisation header's value.
pub(super) const BEARER: &str = "Bearer ";
/// Maximum number of characters logged from a provider's error message.
const REASON: usize = 200;

/// A request to score a batch of inputs.
#[derive(Debug, Serialize)]
pub(super) struct ProviderRequest {
    pub(super) request_id: String,
    pub(super) shape: [usize; 4],
    pub(super) inputs: Vec<f32>,
    pub(super) classes: usize,
}

/// A provider's response, with one row of scores per input.
#[derive(Debug, Deserialize)]
pub(super) struct ProviderResponse {
    pub(super) scores: Vec<Vec<f32>>,
    #[serde(default)]
    pub(super) version: Option<String>,
}

/// Reason why a request returned no scores.
#[derive(Debug)]
pub(super) enum RequestFailure {
    /// The request was not sent or was turned away, so it does not count against the budget.
    Free {
        why: String,
        /// Retry delay, if the provider specified one.
        after: Option<Duration>,
    },
    /// The request may have been processed, so it counts against the budget. A retry may succeed.
    Counted { why: String, after: Option<Duration> },
    /// The failure is permanent.
    Refused(String),
}

impl RequestFailure {
    pub(super) fn free(why: String) -> Self {
        Self::Free { why, after: None }
    }

    pub(super) fn counted(why: String) -> Self {
        Self::Counted { why, after: None }
    }
}

/// Builds a permanent error. The provider's message may echo the request, so it is only logged locally, with
/// the API key from the header `key` redacted.
pub(super) fn refused(provider: &str, why: String, words: &str, key: Option<&str>) -> RequestFailure {
    tracing::warn!(provider, text = redact_and_truncate(words, key), "{why}");
    RequestFailure::Refused(why)
}

/// Truncates a provider's message and redacts the API key.
pub(super) fn redact_and_truncate(words: &str, key: Option<&str>) -> String {
    let key = key.map(|key| key.trim_start_matches(BEARER).trim()).filter(|key| !key.is_empty());
    let words = key.map_or_else(|| words.to_owned(), |key| words.replace(key, "(the key)"));
    words.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(REASON).collect()
}

/// Returns the message for a response timeout.
pub(super) fn timeout_message(provider: &str) -> String {
    let seconds = RESPONSE_TIMEOUT.as_secs();
    format!("{provider}: no answer within {seconds} s; a smaller `batch` in [provider.{provider}] may help")
}

/// Connection to a provider.
#[derive(Debug)]
pub(super) enum ProviderTransport {
    Http(Box<HttpProvider>),
    Grpc(Box<GrpcProvider>),
}

impl ProviderTransport {
    /// Creates the transport for the configured protocol.
    ///
    /// # Errors
    /// Fails if the address, key or certificates cannot be used.
    pub(super) fn new(name: &str, config: &ProviderConfig, key: Option<&str>) -> Result<Self, String> {
        Ok(match config.protocol {
            ProviderProtocol::Http => Self::Http(Box::new(HttpProvider::new(name, config, key)?)),
            ProviderProtocol::Grpc => Self::Grpc(Box::new(GrpcProvider::new(name, config, key)?)),
        })
    }

    /// Sends a request and waits for its scores.
    pub(super) async fn ask(&self, ask: ProviderRequest) -> Result<ProviderResponse, RequestFailure> {
        match self {
            Self::Http(http) => http.ask(&ask).await,
            Self::Grpc(grpc) => grpc.ask(ask).await,
        }
    }
}

/// Builds a connector that uses the environment's proxy, and TLS for `https` addresses. `protocols` is the
/// ALPN list.
pub(super) fn connector(
    config: &ProviderConfig,
    uri: &Uri,
    protocols: &[&[u8]],
) -> Result<Connector, String> {
    let tls = (uri.scheme_str() == Some("https")).then(|| tls(config, protocols)).transpose()?;
    Ok(Connector::new(Arc::new(ProxyDialer::from_environment()), tls))
}

fn tls(config: &ProviderConfig, protocols: &[&[u8]]) -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    match &config.ca {
        Some(file) => {
            let wrong = |error: &dyn fmt::Display| format!("`ca`: {}: {error}", file.display());
            for certificate in CertificateDer::pem_file_iter(file).map_err(|error| wrong(&error))? {
                roots.add(certificate.map_err(|error| wrong(&error))?).map_err(|error| wrong(&error))?;
            }
        }
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if roots.is_empty() {
        return Err(match &config.ca {
            Some(file) => format!("`ca`: {}: it holds no certificate", file.display()),
            None => "this machine trusts no certificates; set `ca` to a file with the provider's \
                certificate"
                .into(),
        });
    }
    #[expect(deprecated, reason = "ring has no post-quantum algorithms; see SECURITY.md")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}
