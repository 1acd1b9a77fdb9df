//! Errors for certificates, revocation lists and TLS.

/// The reason a certificate, a revocation list or a TLS configuration cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// An error message from the certificate or TLS library.
    #[error("{0}")]
    Library(String),
    /// The certificate was not issued by Starling.
    #[error("the certificate names no role")]
    Foreign,
    /// The certificate's identity URI has no role.
    #[error("`{0}` names no role")]
    Holder(String),
    /// The role name is unknown.
    #[error("`{name}` is not a role; expected one of {known}")]
    Role {
        /// The name.
        name: String,
        /// Names of all roles.
        known: String,
    },
    /// The private key does not match the certificate.
    #[error("the key does not belong to the certificate")]
    Key,
    /// The certificate has expired.
    #[error("the certificate of {0} has expired")]
    Expired(String),
    /// A certificate that the authority has revoked.
    #[error("the certificate of {0} was revoked")]
    Revoked(String),
    /// The client sent no certificate, but read access requires one.
    #[error("a certificate of an operator or an observer is needed")]
    NoReader,
    /// The certificate's role does not have read access.
    #[error("{0} may not read this; it is for operators and observers")]
    NotForReading(String),
    /// The revocation list is not signed by the authority.
    #[error("the list of revocations is not signed by this federation's authority")]
    Unsigned,
    /// A line of the revocation list is malformed.
    #[error("the list of revocations has a malformed line: `{0}`")]
    Line(String),
}

/// Wraps an error from the certificate or TLS library.
#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
pub(crate) fn library_error(error: impl std::fmt::Display) -> IdentityError {
    IdentityError::Library(error.to_string())
}
