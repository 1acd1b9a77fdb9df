//! Mutual authentication: a certificate authority per federation, one-time join tokens, certificates that
//! carry a role and a name, and TLS 1.3 for clients and servers.
//!
//! The private key of a worker or an operator is generated on its own machine and never leaves it. The
//! authority sees only a signing request. A join token includes the authority's fingerprint, so even the
//! first connection is authenticated.

mod authority;
mod bundle;
mod clock_skew;
mod dial;
mod epoch;
mod error;
mod listen;
mod name;
mod pinned;
mod private_key;
mod proxy;
mod revocation;
mod serial;
mod submitter;
mod tls;
mod token;

pub use authority::sign_for_store;
pub use authority::{AuthorityError, CertificateAuthority, PEER_HOST, ValidityPeriod, request_key};
pub use bundle::{BundleError, IdentityBundle, SigningRequest};
pub use dial::leader_search::was_search_dropped;
pub use dial::{Connector, Dial, Socket, TcpDialer};
pub use epoch::{EpochError, EpochFence};
pub use error::IdentityError;
pub use listen::accept_with_reasons;
pub use listen::{AnyListener, HandshakeLimits, Listen, accept, accept_tls};
pub use name::{Identity, Role, SerialNumberHex};
pub use pinned::PinnedCertificates;
pub use proxy::ProxyDialer;
pub use revocation::{RevocableStream, RevocationList, SharedRevocations};
pub use serial::CertificateOrigin;
pub use submitter::{SigningKey, SigningKeyError, SubmitterKey, SubmitterKeyError};
pub use tls::{CurrentCertificate, client, enrolment_client, probe_client, server};
pub use token::{Fingerprint, Token, TokenError};

/// Returns random bytes from the operating system.
///
/// # Panics
/// Panics if the operating system cannot supply entropy.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}
