//! Sign-in through an OpenID Connect provider: the device flow (RFC 8628) for terminals, and the authorisation
//! code flow with PKCE (RFC 7636) for browsers.
//!
//! Without the feature `connectors`, the API is the same but [`Provider::new`] fails.

#[cfg(feature = "connectors")]
mod provider;
mod settings;
#[cfg(feature = "connectors")]
mod transport;
#[cfg(not(feature = "connectors"))]
mod unavailable;

#[cfg(feature = "connectors")]
pub use provider::{DeviceSignIn, Provider};
pub use settings::ProviderSettings;
#[cfg(not(feature = "connectors"))]
pub use unavailable::{DeviceSignIn, Provider};

/// The claims of a verified ID token. Only `issuer` and `subject` together identify a person for good.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Person {
    /// The provider that issued the token.
    pub issuer: String,
    /// The provider's permanent identifier of the person.
    pub subject: String,
    /// The claim `preferred_username`. Some providers let people choose it.
    pub username: Option<String>,
    /// The full name.
    pub name: Option<String>,
    /// The email address, if the provider has verified it.
    pub email: Option<String>,
    /// The values of the groups claim.
    pub groups: Vec<String>,
    /// Whether the provider says that it left the groups out, because there are too many.
    pub has_omitted_groups: bool,
    /// When the token was issued, in seconds since the Unix epoch.
    pub issued_s: u64,
    /// When the token expires, in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// The secrets of a sign-in that a browser has started. Only that browser may hold them.
#[derive(Clone, PartialEq, Eq)]
pub struct BrowserSignIn {
    state: String,
    nonce: String,
    pkce_verifier: String,
}

impl BrowserSignIn {
    /// Returns the secrets as a cookie value. Keeping them in the browser means that anonymous requests use no
    /// memory on the server.
    pub fn encode(&self) -> String {
        format!("{}.{}.{}", self.state, self.nonce, self.pkce_verifier)
    }

    /// Returns whether a redirect with this `state` belongs to this sign-in.
    pub fn has_state(&self, state: &str) -> bool {
        self.state == state
    }

    /// Parses the result of [`Self::encode`].
    pub fn parse(text: &str) -> Option<Self> {
        let [state, nonce, verifier] = text.split('.').collect::<Vec<_>>()[..] else { return None };
        let is_complete = !state.is_empty() && !nonce.is_empty() && (43..=128).contains(&verifier.len());
        is_complete.then(|| Self { state: state.into(), nonce: nonce.into(), pkce_verifier: verifier.into() })
    }
}

impl std::fmt::Debug for BrowserSignIn {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("BrowserSignIn").finish_non_exhaustive()
    }
}

/// The reason why a sign-in failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OidcError {
    /// The binary has no OpenID Connect client.
    #[error("this binary cannot sign in through OpenID Connect. Build it with `--features connectors`")]
    NotBuilt,
    /// A setting is invalid.
    #[error("`{key}`: {problem}")]
    Setting {
        /// The key in the provider's section.
        key: &'static str,
        /// The value, the problem and the next step.
        problem: String,
    },
    /// The provider did not answer, or its answer was not usable.
    #[error(
        "the sign-in provider {issuer} is not usable: {cause}. Check that it is running, and check `issuer` and \
         `ca_file`"
    )]
    Unavailable {
        /// The configured issuer.
        issuer: String,
        /// The underlying error.
        cause: String,
    },
    /// The provider refused the request, or the person cancelled it.
    #[error("the provider refused the sign-in ({0}). Sign in again, or ask the provider's administrator")]
    Refused(String),
    /// The provider does not let this client use the device flow without a secret, or at all.
    #[error(
        "the provider refused the device flow ({0}). Use `starling login --browser`, or ask the provider's administrator"
    )]
    NoDeviceFlow(String),
    /// The provider's answer did not pass verification.
    #[error("the sign-in is not valid: {0}. Sign in again")]
    Invalid(String),
}

impl OidcError {
    /// Describes the provider's error response.
    pub fn from_refusal(code: &str, text: String) -> Self {
        if code != "invalid_scope" {
            return Self::Refused(text);
        }
        let problem = format!(
            "the provider does not know one of them ({text}). Remove it from [oidc] at the coordinator. Entra ID and Google have \
             no scope `groups`"
        );
        Self::Setting { key: "scopes", problem }
    }

    /// Returns whether the provider could not be used, so that a later attempt may succeed.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}
