//! Errors of certificates, lists of revocations and TLS.

/// Why a certificate, a list of revocations or a TLS setting cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The library for certificates or for TLS refuses, in its own words.
    #[error("{0}")]
    Library(String),
    /// A certificate that this system did not issue.
    #[error("the certificate names no role")]
    Foreign,
    /// The holder in a certificate has no role.
    #[error("`{0}` names no role")]
    Holder(String),
    /// No role has this name.
    #[error("`{name}` is no role; expected one of {known}")]
    Role {
        /// The name.
        name: String,
        /// Names of all roles.
        known: String,
    },
    /// A key and a certificate of two identities.
    #[error("the key does not belong to the certificate")]
    Key,
    /// A certificate that has run out.
    #[error("the certificate of {0} has expired")]
    Expired(String),
    /// A certificate that the authority has revoked.
    #[error("the certificate of {0} was revoked")]
    Revoked(String),
    /// No certificate, where a reader must show one.
    #[error("a certificate of an operator or an observer is needed")]
    NoReader,
    /// A certificate of somebody who is no reader.
    #[error("{0} may not read this; it is for operators and observers")]
    NotForReading(String),
    /// A list of revocations from somebody else than the authority.
    #[error("the list of revocations is not signed by this federation's authority")]
    Unsigned,
    /// A line of a list of revocations that cannot be read.
    #[error("the list of revocations has a line that is none: `{0}`")]
    Line(String),
}

/// Words of a library.
#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
pub(crate) fn library(error: impl std::fmt::Display) -> IdentityError {
    IdentityError::Library(error.to_string())
}
