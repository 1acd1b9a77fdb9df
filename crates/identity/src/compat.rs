//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::{
        Socket,
        authority::{CertificateAuthority, ValidityPeriod},
        bundle::IdentityBundle,
        dial::Connector,
        error::IdentityError,
        listen::{HandshakeLimits, accept_tls},
        name::{Identity, Role},
        proxy::ProxyDialer,
        revocation::{RevocableStream, RevocationList, SharedRevocations},
        tls::enrolment_client,
        token::Fingerprint,
    };
    use rustls::{ClientConfig, ServerConfig, pki_types::CertificateDer};
    use std::{pin::Pin, sync::Arc};

    #[doc(hidden)]
    #[deprecated(note = "use `ValidityPeriod`")]
    pub type Validity = ValidityPeriod;

    #[doc(hidden)]
    #[deprecated(note = "use `CertificateAuthority`")]
    pub type Authority = CertificateAuthority;

    #[doc(hidden)]
    #[deprecated(note = "use `IdentityBundle`")]
    pub type Bundle = IdentityBundle;

    #[doc(hidden)]
    #[deprecated(note = "use `TcpDialer`")]
    pub use crate::dial::TcpDialer as Tcp;

    impl Connector {
        #[doc(hidden)]
        #[deprecated(note = "use `with_server_name`")]
        #[must_use]
        pub fn named(self, host: &'static str) -> Self {
            Self::with_server_name(self, host)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `with_revocations`")]
        #[must_use]
        pub fn except(self, revoked: SharedRevocations) -> Self {
            Self::with_revocations(self, revoked)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `with_expected_identity`")]
        #[must_use]
        pub fn to(self, role: Role, name: &str) -> Self {
            Self::with_expected_identity(self, role, name)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `HandshakeLimits`")]
    pub type Handshakes = HandshakeLimits;

    #[doc(hidden)]
    #[deprecated(note = "use `accept_tls`")]
    pub async fn secure(
        io: impl Socket,
        tls: Arc<ServerConfig>,
    ) -> Result<(Pin<Box<dyn Socket>>, Option<Identity>), IdentityError> {
        accept_tls(io, tls).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `SerialNumberHex`")]
    pub use crate::name::SerialNumberHex as Serial;

    impl Identity {
        #[doc(hidden)]
        #[deprecated(note = "use `from_certificate`")]
        pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
            Self::from_certificate(certificate)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ProxyDialer`")]
    pub type Outward = ProxyDialer;

    #[doc(hidden)]
    #[deprecated(note = "use `RevocationList`")]
    pub type Revocations = RevocationList;

    #[doc(hidden)]
    #[deprecated(note = "use `SharedRevocations`")]
    pub use crate::revocation::SharedRevocations as Revoked;

    #[doc(hidden)]
    #[deprecated(note = "use `RevocableStream`")]
    pub type Guarded<S> = RevocableStream<S>;

    #[doc(hidden)]
    #[deprecated(note = "use `CurrentCertificate`")]
    pub use crate::tls::CurrentCertificate as Current;

    #[doc(hidden)]
    #[deprecated(note = "use `enrolment_client`")]
    pub fn enrolling(authority: Fingerprint) -> Result<Arc<ClientConfig>, IdentityError> {
        enrolment_client(authority)
    }

    impl Fingerprint {
        #[doc(hidden)]
        #[deprecated(note = "use `from_certificate`")]
        pub fn of(certificate: &[u8]) -> Self {
            Self::from_certificate(certificate)
        }
    }
}
