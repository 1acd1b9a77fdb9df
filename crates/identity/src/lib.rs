//! Mutual authentication: a certificate authority per federation, one-time join tokens, certificates that
//! carry a role and a name, and TLS 1.3 for clients and servers.
//!
//! The private key of a worker or an operator is generated on its own machine and never leaves it. The
//! authority sees only a signing request. A join token includes the authority's fingerprint, so even the
//! first connection is authenticated.

mod authority;
mod bundle;
mod dial;
mod early;
mod error;
mod listen;
mod name;
mod private_key;
mod proxy;
mod revocation;
mod submitter;
mod tls;
mod token;

pub use authority::{Authority, AuthorityError, PEER_HOST, Validity, request_key};
pub use bundle::{Bundle, BundleError, SigningRequest};
pub use dial::{Connector, Dial, Socket, Tcp};
pub use error::IdentityError;
pub use listen::{AnyListener, Handshakes, Listen, accept, secure};
pub use name::{Identity, Role, Serial};
pub use proxy::Outward;
pub use revocation::{Guarded, Revocations, Revoked};
pub use submitter::{SigningKey, SigningKeyError, SubmitterKey, SubmitterKeyError};
pub use tls::{Current, client, enrolling, server};
pub use token::{Fingerprint, Token, TokenError};

/// Returns random bytes from the operating system.
///
/// # Panics
/// Panics if the operating system cannot supply entropy.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system has entropy");
    bytes
}
