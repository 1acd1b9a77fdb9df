//! Discovery, the two sign-in flows, and the verification of ID tokens.

use crate::{
    BrowserSignIn, OidcError, Person, ProviderSettings,
    transport::{Transport, TransportError, printable, with_causes},
};
use openidconnect::{
    AdditionalClaims, AdditionalProviderMetadata, AuthType, AuthorizationCode, ClaimsVerificationError,
    ClientId, ClientSecret, CsrfToken, DeviceAuthorizationUrl, EndpointMaybeSet, EndpointNotSet, EndpointSet,
    ErrorResponse, IdToken, IdTokenClaims, IssuerUrl, Nonce, PkceCodeChallenge, PkceCodeVerifier,
    ProviderMetadata, RedirectUrl, RequestTokenError, Scope, TokenResponse,
    core::{
        CoreAuthDisplay, CoreAuthenticationFlow, CoreClaimName, CoreClaimType, CoreClient,
        CoreClientAuthMethod, CoreDeviceAuthorizationResponse, CoreGenderClaim, CoreGrantType,
        CoreIdTokenVerifier, CoreJsonWebKey, CoreJweContentEncryptionAlgorithm,
        CoreJweKeyManagementAlgorithm, CoreJwsSigningAlgorithm, CoreResponseMode, CoreResponseType,
        CoreSubjectIdentifierType, CoreTokenResponse,
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};

/// How long the provider's metadata and keys are reused. A withdrawn key is trusted for at most this long.
const METADATA_LIFETIME: Duration = Duration::from_mins(5);
/// Minimum time between two discoveries, because any client can present a token with an unknown key.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct DeviceEndpoint {
    device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
}

impl AdditionalProviderMetadata for DeviceEndpoint {}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct OtherClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for OtherClaims {}

type Metadata = ProviderMetadata<
    DeviceEndpoint,
    CoreAuthDisplay,
    CoreClientAuthMethod,
    CoreClaimName,
    CoreClaimType,
    CoreGrantType,
    CoreJweContentEncryptionAlgorithm,
    CoreJweKeyManagementAlgorithm,
    CoreJsonWebKey,
    CoreResponseMode,
    CoreResponseType,
    CoreSubjectIdentifierType,
>;
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;
type Token =
    IdToken<OtherClaims, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;

/// A device sign-in that waits for the person to confirm it in a browser.
#[derive(Debug)]
pub struct DeviceSignIn {
    response: CoreDeviceAuthorizationResponse,
    url: String,
    user_code: String,
    complete_url: Option<String>,
    pkce_verifier: Option<PkceCodeVerifier>,
}

impl DeviceSignIn {
    /// Returns the page on which the person enters the code.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the code.
    pub fn user_code(&self) -> &str {
        &self.user_code
    }

    /// Returns a URL that includes the code, if the provider offers one.
    pub fn complete_url(&self) -> Option<&str> {
        self.complete_url.as_deref()
    }
}

/// A client of one OpenID Connect provider.
pub struct Provider {
    settings: ProviderSettings,
    issuer: IssuerUrl,
    transport: Transport,
    /// The outcome of the latest discovery, and when it ended.
    discovered: Mutex<Option<(Instant, Discovery)>>,
}

type Discovery = Result<Arc<Metadata>, OidcError>;

impl std::fmt::Debug for Provider {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Provider").field("issuer", &self.settings.issuer).finish_non_exhaustive()
    }
}

impl Provider {
    /// Validates the settings and reads their files. The provider is first contacted when it is needed.
    pub fn new(settings: &ProviderSettings) -> Result<Self, OidcError> {
        let provider = Self::open(settings)?;
        provider.check_secret().map(|()| provider)
    }

    /// Like [`Self::new`], without reading the client secret.
    pub fn open(settings: &ProviderSettings) -> Result<Self, OidcError> {
        settings.check()?;
        let issuer = IssuerUrl::new(settings.issuer.clone()).map_err(|error| OidcError::Setting {
            key: "issuer",
            problem: format!("`{}` is not a URL: {error}", settings.issuer),
        })?;
        Ok(Self {
            issuer,
            transport: Transport::new(settings)?,
            settings: settings.clone(),
            discovered: Mutex::default(),
        })
    }

    /// Reads the client secret. Each sign-in does so, which lets the secret be rotated.
    fn secret(&self) -> Result<Option<ClientSecret>, OidcError> {
        let Some(file) = &self.settings.client_secret_file else { return Ok(None) };
        let text = std::fs::read_to_string(file).map_err(|error| OidcError::Setting {
            key: "client_secret_file",
            problem: format!("cannot read {}: {error}", file.display()),
        })?;
        Ok(Some(ClientSecret::new(text.trim_start_matches('\u{feff}').trim().to_owned())))
    }

    /// Checks that the client secret can be read.
    pub fn check_secret(&self) -> Result<(), OidcError> {
        self.secret().map(drop)
    }

    /// Checks that the provider answers with its metadata and keys.
    pub async fn check_discovery(&self) -> Result<(), OidcError> {
        self.metadata(METADATA_LIFETIME).await.map(drop)
    }

    /// Asks the provider for a code that the person confirms in a browser.
    pub async fn start_device_sign_in(&self) -> Result<DeviceSignIn, OidcError> {
        let metadata = self.metadata(METADATA_LIFETIME).await?;
        let Some(endpoint) = metadata.additional_metadata().device_authorization_endpoint.clone() else {
            return Err(OidcError::NoDeviceFlow("it does not offer the device authorization grant".into()));
        };
        let client = self.device_client(&metadata).set_device_authorization_url(endpoint);
        let request = || client.exchange_device_code().add_scopes(self.scopes());
        let (mut response, mut pkce_verifier) = (request().request_async(&self.transport).await, None);
        // RFC 8628 has no PKCE, but Keycloak requires it once it is enabled for the client.
        if matches!(&response, Err(RequestTokenError::ServerResponse(refusal)) if code(refusal) == "invalid_request")
        {
            let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
            let request = request()
                .add_extra_param("code_challenge", challenge.as_str())
                .add_extra_param("code_challenge_method", "S256");
            (response, pkce_verifier) = (request.request_async(&self.transport).await, Some(verifier));
        }
        let response: CoreDeviceAuthorizationResponse = response.map_err(|error| self.device_error(error))?;
        Ok(DeviceSignIn {
            url: printable(response.verification_uri()),
            user_code: printable(response.user_code().secret()),
            complete_url: response.verification_uri_complete().map(|url| printable(url.secret())),
            response,
            pkce_verifier,
        })
    }

    /// Waits until the person has confirmed the code or it has expired, and returns the unverified ID token.
    pub async fn finish_device_sign_in(&self, started: &DeviceSignIn) -> Result<String, OidcError> {
        let client = self.device_client(&*self.metadata(METADATA_LIFETIME).await?);
        let mut request = client
            .exchange_device_access_token(&started.response)
            .map_err(|error| self.unavailable(&error))?;
        if let Some(verifier) = &started.pkce_verifier {
            request = request.add_extra_param("code_verifier", verifier.secret());
        }
        let response = request.request_async(&self.transport, tokio::time::sleep, None).await;
        id_token(&response.map_err(|error| self.device_error(error))?)
    }

    /// Verifies an ID token from the device flow. It has no nonce, so the caller must prevent its reuse.
    pub async fn verify_device_token(&self, token: &str) -> Result<Person, OidcError> {
        self.verify(token, self.settings.device_client(), None).await
    }

    /// Returns the provider's URL to send a browser to, and the secrets that the browser must bring back.
    pub async fn start_browser_sign_in(
        &self,
        redirect_url: &str,
    ) -> Result<(String, BrowserSignIn), OidcError> {
        let client = self.browser_client(redirect_url).await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let (url, state, nonce) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                CsrfToken::new_random,
                Nonce::new_random,
            )
            .add_scopes(self.scopes())
            .set_pkce_challenge(challenge)
            .url();
        if !self.settings.allows_url(url.as_str()) {
            return Err(self.unavailable(&TransportError::Unencrypted(client.auth_uri().to_string())));
        }
        let started = BrowserSignIn {
            state: state.into_secret(),
            nonce: nonce.secret().clone(),
            pkce_verifier: verifier.into_secret(),
        };
        Ok((url.into(), started))
    }

    /// Completes a sign-in with the `state` and `code` that the provider sent to `redirect_url`.
    pub async fn finish_browser_sign_in(
        &self,
        redirect_url: &str,
        started: BrowserSignIn,
        state: &str,
        code: &str,
    ) -> Result<Person, OidcError> {
        if state != started.state {
            return Err(OidcError::Invalid("this browser did not start it".into()));
        }
        let client = self.browser_client(redirect_url).await?;
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .map_err(|error| self.unavailable(&error))?
            .set_pkce_verifier(PkceCodeVerifier::new(started.pkce_verifier));
        let response =
            request.request_async(&self.transport).await.map_err(|error| self.request_error(error))?;
        self.verify(&id_token(&response)?, &self.settings.client_id, Some(&started.nonce)).await
    }

    /// Completes a sign-in that a command has started. `secrets` is the result of [`BrowserSignIn::encode`].
    pub async fn redeem_loopback_code(
        &self,
        redirect_url: &str,
        secrets: &str,
        code: &str,
    ) -> Result<Person, OidcError> {
        let started =
            BrowserSignIn::parse(secrets).filter(|_| crate::settings::is_plain_loopback(redirect_url));
        let started = started.ok_or_else(|| OidcError::Invalid("the request is malformed".into()))?;
        let state = started.state.clone();
        self.finish_browser_sign_in(redirect_url, started, &state, code).await
    }

    /// Returns metadata that are at most `max_age` old. Concurrent callers share one discovery.
    async fn metadata(&self, max_age: Duration) -> Discovery {
        let asked = Instant::now();
        let mut discovered = self.discovered.lock().await;
        if let Some((at, outcome)) = &*discovered {
            if *at > asked || (outcome.is_ok() && at.elapsed() < max_age) {
                return outcome.clone();
            }
            tokio::time::sleep_until(*at + DISCOVERY_INTERVAL).await;
        }
        let outcome = Metadata::discover_async(self.issuer.clone(), &self.transport).await;
        let outcome = outcome.map(Arc::new).map_err(|error| self.unavailable(&error));
        *discovered = Some((Instant::now(), outcome.clone()));
        outcome
    }

    async fn verify(&self, token: &str, audience: &str, nonce: Option<&str>) -> Result<Person, OidcError> {
        let token: Token =
            token.parse().map_err(|_| OidcError::Invalid("the ID token is malformed".into()))?;
        let check = |metadata: &Metadata| {
            // A verifier for a public client refuses unsigned tokens and shared-secret algorithms.
            let verifier = CoreIdTokenVerifier::new_public_client(
                ClientId::new(audience.to_owned()),
                self.issuer.clone(),
                metadata.jwks().clone(),
            )
            .set_allowed_algs(metadata.id_token_signing_alg_values_supported().clone())
            .set_other_audience_verifier_fn(|_| true);
            token.claims(&verifier, |found: Option<&Nonce>| {
                let matches = found.map(|found| found.secret().as_str()) == nonce;
                if matches { Ok(()) } else { Err("the token belongs to another sign-in".to_owned()) }
            })
        };
        let mut claims = check(&*self.metadata(METADATA_LIFETIME).await?);
        if matches!(claims, Err(ClaimsVerificationError::SignatureVerification(_))) {
            // The provider may have rotated its keys.
            claims = check(&*self.metadata(Duration::ZERO).await?);
        }
        let claims = claims.map_err(|error| OidcError::Invalid(with_causes(&error)))?;
        // Zitadel adds its project as an audience. The claim `azp` then names the client that the token was issued to.
        if claims.audiences().len() > 1
            && claims.authorized_party().is_none_or(|party| party.as_str() != audience)
        {
            return Err(OidcError::Invalid(format!(
                "the ID token has other audiences, and its `azp` is not `{audience}`"
            )));
        }
        self.person(claims)
    }

    fn person(&self, claims: &IdTokenClaims<OtherClaims, CoreGenderClaim>) -> Result<Person, OidcError> {
        let email = claims.email().filter(|_| claims.email_verified() == Some(true));
        let subject = match self.settings.subject_claim.as_deref() {
            None | Some("sub") => claims.subject().to_string(),
            Some(name) => {
                let value = claims.additional_claims().claims.get(name).and_then(Value::as_str);
                value.filter(|value| !value.is_empty()).map(str::to_owned).ok_or_else(|| {
                    OidcError::Setting {
                        key: "subject_claim",
                        problem: format!(
                            "the ID token has no custom claim `{name}` with text. Name one such as `oid`"
                        ),
                    }
                })?
            }
        };
        let (others, name) = (&claims.additional_claims().claims, &self.settings.groups_claim);
        let is_referred = others.get("_claim_names").is_some_and(|names| names.get(name).is_some());
        Ok(Person {
            has_omitted_groups: !others.contains_key(name)
                && (is_referred || others.contains_key("hasgroups")),
            issuer: self.settings.issuer.clone(),
            subject,
            username: claims.preferred_username().map(|name| name.to_string()),
            name: claims.name().and_then(|name| name.get(None)).map(|name| name.to_string()),
            email: email.map(|email| email.to_string()),
            groups: groups(others, name)?,
            issued_s: claims.issue_time().timestamp().max(0) as u64,
            expires_s: claims.expiration().timestamp().max(0) as u64,
        })
    }

    fn device_client(&self, metadata: &Metadata) -> Client {
        let id = ClientId::new(self.settings.device_client().to_owned());
        CoreClient::from_provider_metadata(metadata.clone(), id, None)
    }

    async fn browser_client(&self, redirect_url: &str) -> Result<Client, OidcError> {
        let redirect = RedirectUrl::new(redirect_url.to_owned())
            .map_err(|error| OidcError::Invalid(format!("`{redirect_url}` is not a URL: {error}")))?;
        let metadata = Metadata::clone(&*self.metadata(METADATA_LIFETIME).await?);
        let methods = metadata.token_endpoint_auth_methods_supported();
        let is_basic =
            methods.is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let id = ClientId::new(self.settings.client_id.clone());
        Ok(CoreClient::from_provider_metadata(metadata, id, self.secret()?)
            .set_auth_type(if is_basic { AuthType::BasicAuth } else { AuthType::RequestBody })
            .set_redirect_uri(redirect))
    }

    fn scopes(&self) -> Vec<Scope> {
        self.settings.scopes.iter().filter(|scope| *scope != "openid").cloned().map(Scope::new).collect()
    }

    fn unavailable(&self, error: &(dyn std::error::Error + 'static)) -> OidcError {
        OidcError::Unavailable { issuer: self.settings.issuer.clone(), cause: with_causes(error) }
    }

    fn request_error<T: ErrorResponse + 'static>(
        &self,
        error: RequestTokenError<TransportError, T>,
    ) -> OidcError {
        match error {
            RequestTokenError::ServerResponse(refusal) => {
                OidcError::from_refusal(&code(&refusal), printable(&refusal.to_string()))
            }
            other => self.unavailable(&other),
        }
    }

    fn device_error<T: ErrorResponse + 'static>(
        &self,
        error: RequestTokenError<TransportError, T>,
    ) -> OidcError {
        const ABOUT_THE_CLIENT: [&str; 4] =
            ["invalid_client", "invalid_request", "unauthorized_client", "unsupported_grant_type"];
        match error {
            RequestTokenError::ServerResponse(refusal)
                if ABOUT_THE_CLIENT.contains(&code(&refusal).as_str()) =>
            {
                OidcError::NoDeviceFlow(printable(&refusal.to_string()))
            }
            other => self.request_error(other),
        }
    }
}

/// Returns the `error` field of a response.
fn code(refusal: &impl ErrorResponse) -> String {
    serde_json::json!(refusal)["error"].as_str().unwrap_or_default().to_owned()
}

fn id_token(response: &CoreTokenResponse) -> Result<String, OidcError> {
    let token = response.id_token().map(ToString::to_string);
    token.ok_or_else(|| OidcError::Refused("it sent no ID token, which needs the scope `openid`".into()))
}

/// Reads the groups claim. Its name may itself contain dots, as a URL does, so the whole name is tried first.
fn groups(claims: &Map<String, Value>, name: &str) -> Result<Vec<String>, OidcError> {
    let nested = || {
        let mut path = name.split('.');
        let first = claims.get(path.next()?)?;
        path.try_fold(first, |value, key| value.get(key))
    };
    match claims.get(name).or_else(nested) {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::String(group)) => Ok(vec![group.clone()]),
        Some(other) => Vec::deserialize(other).map_err(|_| OidcError::Setting {
            key: "groups_claim",
            problem: format!(
                "the claim `{name}` is not a list of names. Name the claim that lists the groups"
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_groups_claim_may_be_nested_single_or_missing() {
        let claims = json!({"a": {"roles": ["x", "y"]}, "https://b.org/g": "z", "count": 3});
        let read = |name| groups(claims.as_object().unwrap(), name);
        assert_eq!(read("a.roles").unwrap(), ["x", "y"]);
        assert_eq!(read("https://b.org/g").unwrap(), ["z"]);
        assert_eq!(read("groups"), Ok(Vec::new()));
        assert!(read("count").unwrap_err().to_string().contains("`count` is not a list"));
    }

    #[tokio::test]
    async fn a_silent_provider_times_out() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut settings = ProviderSettings::new(format!("http://{}", listener.local_addr().unwrap()), "c");
        settings.timeout_s = std::num::NonZeroU64::MIN;
        let provider = Provider::new(&settings).unwrap();
        let error =
            tokio::spawn(async move { provider.start_device_sign_in().await }).await.unwrap().unwrap_err();
        assert!(error.is_unavailable() && error.to_string().contains("timed out"), "{error}");
    }
}
