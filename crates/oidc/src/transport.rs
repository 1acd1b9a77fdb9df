//! The HTTP client for requests to the provider. It follows no redirects, and bounds the time and size of answers.

use crate::{OidcError, ProviderSettings, settings::is_plain_loopback};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use reqwest::{Certificate, Client, redirect::Policy};
use std::{error::Error, pin::Pin, time::Duration};

/// Maximum size of an answer, in bytes.
const ANSWER_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TransportError {
    #[error("its endpoint {0} does not use HTTPS")]
    Unencrypted(String),
    #[error("its answer is larger than {ANSWER_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Request(#[from] reqwest::Error),
}

pub(crate) struct Transport {
    client: Client,
    settings: ProviderSettings,
}

impl Transport {
    pub(crate) fn new(settings: &ProviderSettings) -> Result<Self, OidcError> {
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "ring has no post-quantum algorithms; see SECURITY.md")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let invalid = |problem| OidcError::Setting { key: "ca_file", problem };
        let timeout = Duration::from_secs(settings.timeout_s.get());
        // Sign-ins are rare, so an idle connection would usually be stale.
        let mut builder =
            Client::builder().redirect(Policy::none()).timeout(timeout).pool_max_idle_per_host(0);
        if is_plain_loopback(&settings.issuer) {
            builder = builder.no_proxy();
        }
        if let Some(file) = &settings.ca_file {
            let name = file.display();
            let pem = std::fs::read(file).map_err(|error| invalid(format!("cannot read {name}: {error}")))?;
            let authorities = Certificate::from_pem_bundle(&pem).unwrap_or_default();
            if authorities.is_empty() {
                return Err(invalid(format!("{name} holds no certificate. Name a file in PEM format")));
            }
            builder = builder.tls_certs_only(authorities);
        }
        let client = builder.build().map_err(|error| {
            invalid(format!("{}. Name a PEM file with the provider's authority", with_causes(&error)))
        })?;
        Ok(Self { client, settings: settings.clone() })
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, TransportError> {
        let url = request.uri().to_string();
        if !self.settings.allows_url(&url) {
            return Err(TransportError::Unencrypted(url));
        }
        let mut answer = self.client.execute(request.try_into()?).await?;
        let mut response = HttpResponse::default();
        *response.status_mut() = answer.status();
        response.headers_mut().clone_from(answer.headers());
        while let Some(chunk) = answer.chunk().await? {
            if response.body().len() + chunk.len() > ANSWER_BYTES {
                return Err(TransportError::TooLarge);
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = TransportError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, TransportError>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}

/// Formats an error and its causes. The provider supplies parts of them, so control characters are removed.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    printable(&causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(500).collect()
}
