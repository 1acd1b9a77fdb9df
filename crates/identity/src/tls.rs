//! TLS 1.3 configuration for clients and servers, with the federation's authority as the only trust root.
//!
//! Session resumption is disabled, because it would skip verification of the client's certificate.

use crate::{
    Identity,
    bundle::IdentityBundle,
    clock_skew::{SkewTolerantVerifier, signatures, verification_time},
    dial::mark_foreign,
    error::{IdentityError, library_error},
    token::Fingerprint,
};
use rustls::{
    CertificateError, ClientConfig, Error, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, WebPkiServerVerifier,
        danger::{ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
        danger::ClientCertVerifier,
    },
    sign::CertifiedKey,
    version::TLS13,
};
use std::sync::{Arc, PoisonError, RwLock};

const HTTP_2: &[u8] = b"h2";

/// The certificate presented in new handshakes. It can be replaced while connections are open.
#[derive(Debug)]
pub struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl CurrentCertificate {
    /// Presents the certificate of `bundle`.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn new(bundle: &IdentityBundle) -> Result<Arc<Self>, IdentityError> {
        Ok(Arc::new(Self(RwLock::new(bundle.certified()?))))
    }

    /// Switches to the certificate of `bundle` for future connections.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn replace(&self, bundle: &IdentityBundle) -> Result<(), IdentityError> {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = bundle.certified()?;
        Ok(())
    }

    /// Returns the identity and expiry time in the current certificate, or `None` if it has no identity.
    pub fn identity(&self) -> Option<Identity> {
        Identity::from_certificate(self.get().cert.first()?).ok()
    }

    fn get(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms; see SECURITY.md")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn roots(authority: &CertificateDer<'_>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone().into_owned())?;
    Ok(Arc::new(roots))
}

/// Builds a server configuration. Clients may connect without a certificate, for health checks and enrolment.
/// An untrusted or expired certificate fails the handshake.
///
/// # Errors
/// Fails if the authority's certificate is not a valid trust root.
pub fn server(
    current: Arc<CurrentCertificate>,
    authority: &CertificateDer<'_>,
) -> Result<Arc<ServerConfig>, IdentityError> {
    let verifier: Arc<dyn ClientCertVerifier> =
        WebPkiClientVerifier::builder_with_provider(roots(authority).map_err(library_error)?, provider())
            .allow_unauthenticated()
            .build()
            .map_err(library_error)?;
    server_with_verifier(current, Arc::new(SkewTolerantVerifier(verifier)))
}

pub(crate) fn server_with_verifier(
    current: Arc<CurrentCertificate>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, IdentityError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(library_error)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(current);
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the configuration of an enrolled client.
///
/// # Errors
/// Fails if the authority's certificate is not a valid trust root.
pub fn client(
    current: Arc<CurrentCertificate>,
    authority: &CertificateDer<'_>,
) -> Result<Arc<ClientConfig>, IdentityError> {
    let roots = roots(authority).map_err(library_error)?;
    let verifier =
        WebPkiServerVerifier::builder_with_provider(roots, provider()).build().map_err(library_error)?;
    client_with_verifier(current, Arc::new(SkewTolerantVerifier(verifier)))
}

pub(crate) fn client_with_verifier(
    current: Arc<CurrentCertificate>,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<Arc<ClientConfig>, IdentityError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(library_error)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(current);
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds the configuration of an enrolling client, which knows only the authority's fingerprint.
///
/// # Errors
/// Fails if rustls rejects the settings.
pub fn enrolment_client(authority: Fingerprint) -> Result<Arc<ClientConfig>, IdentityError> {
    anonymous_client(Arc::new(PinnedAuthorityVerifier { authority }))
}

fn anonymous_client(verifier: Arc<dyn ServerCertVerifier>) -> Result<Arc<ClientConfig>, IdentityError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(library_error)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds the configuration of a client that neither presents a certificate nor verifies the server's. Use it
/// only for health probes, which send nothing secret.
///
/// # Errors
/// Fails if rustls rejects the settings.
pub fn probe_client() -> Result<Arc<ClientConfig>, IdentityError> {
    anonymous_client(Arc::new(AnyServerVerifier))
}

/// Accepts every server certificate.
#[derive(Debug)]
struct AnyServerVerifier;

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// Accepts certificates issued by the authority with the pinned fingerprint. The server sends the authority's
/// certificate in its chain.
#[derive(Debug)]
struct PinnedAuthorityVerifier {
    authority: Fingerprint,
}

impl ServerCertVerifier for PinnedAuthorityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates
            .iter()
            .find(|certificate| Fingerprint::from_certificate(certificate) == self.authority)
            .ok_or_else(|| {
                mark_foreign(end_entity, Error::InvalidCertificate(CertificateError::UnknownIssuer))
            })?;
        WebPkiServerVerifier::builder_with_provider(roots(authority)?, provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                verification_time(end_entity, now),
            )
    }

    signatures!();
}
