//! Verifies PostgreSQL's certificate, and accepts the two further cases that libpq accepts.

use crate::store::{StoreError, misconfigured};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use std::sync::Arc;

/// Trusts the certificates of a file that the operator has named.
#[derive(Debug)]
pub(super) struct DatabaseVerifier {
    inner: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    accepts_any_host: bool,
}

impl DatabaseVerifier {
    pub(super) fn new(
        trusted: Vec<CertificateDer<'static>>,
        accepts_any_host: bool,
    ) -> Result<Self, StoreError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let inner = WebPkiServerVerifier::builder_with_provider(roots.into(), super::tls_provider())
            .build()
            .map_err(|_| misconfigured("`store.ca_file` holds no certificate; name a file in PEM format"))?;
        Ok(Self { inner, trusted, accepts_any_host })
    }
}

impl ServerCertVerifier for DatabaseVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_listed = self.trusted.contains(certificate);
        match self.inner.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The name is checked after the chain.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.accepts_any_host || is_listed => Ok(ServerCertVerified::assertion()),
            // OpenSSL marks a self-signed certificate as an authority, which is checked after its validity period.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if is_listed => {
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
